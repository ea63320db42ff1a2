%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Controls one tab of Chromium over its DevTools pipe, which carries JSON documents that end with a zero byte.
%%%
%%% OTP 25 has no JSON parser, so replies are matched as text. Runs in the process that opened the browser.
-module(page_browser).

%% API
-export([open/1, close/1, command/3, navigate/2, evaluate/2, await/2, save_screenshot/2]).

-type browser() :: {port(), Session :: binary() | undefined}.

-define(WAIT_MS, 60000).

%% @doc Runs a program that has the pipe on its standard input and output, and opens an empty tab.
-spec open(Program :: file:filename()) -> browser().
open(Program) ->
    Port = open_port({spawn_executable, Program}, [binary, exit_status]),
    Target = field("targetId", command({Port, undefined}, 'Target.createTarget', #{url => <<"about:blank">>})),
    {Port, field("sessionId", command({Port, undefined}, 'Target.attachToTarget', #{targetId => Target, flatten => true}))}.

%% @doc Closes the pipe, which ends the browser.
-spec close(browser()) -> true.
close({Port, _}) ->
    port_close(Port).

%% @doc Sends a command of the DevTools protocol, and returns the text of its reply.
-spec command(browser(), Method :: atom(), Parameters :: map()) -> binary().
command({Port, Session}, Method, Parameters) ->
    Id = erlang:unique_integer([positive, monotonic]),
    Command = maps:from_list([{id, Id}, {method, Method}, {params, Parameters} | [{sessionId, Session} || Session =/= undefined]]),
    true = port_command(Port, unicode:characters_to_binary([barrel_p2p_cli_show:json(Command), 0])),
    await_reply(Port, ["^\\{\"id\":", integer_to_list(Id), ","]).

%% @doc Loads a page. Returns when the tab has its document.
-spec navigate(browser(), Url :: unicode:chardata()) -> binary().
navigate(Browser, Url) ->
    command(Browser, 'Page.navigate', #{url => unicode:characters_to_binary(Url)}).

%% @doc Writes the visible part of the page to a PNG file.
-spec save_screenshot(browser(), file:filename()) -> ok.
save_screenshot(Browser, File) ->
    Image = field("data", command(Browser, 'Page.captureScreenshot', #{})),
    ok = file:write_file(File, base64:decode(Image)).

%% @doc Evaluates an expression in the page. Returns its value or that of its promise as a string, which must need no
%% escapes in JSON.
-spec evaluate(browser(), JavaScript :: unicode:chardata()) -> binary().
evaluate(Browser, Expression) ->
    Code = unicode:characters_to_binary(["Promise.resolve(", Expression, ").then(String)"]),
    field("value", command(Browser, 'Runtime.evaluate', #{expression => Code, awaitPromise => true})).

%% @doc Waits until an expression is true. It is evaluated after each change of the document.
-spec await(browser(), JavaScript :: unicode:chardata()) -> ok.
await(Browser, Condition) ->
    Promise = [
        "new Promise(resolve => {"
        "  const test = () => { if (", Condition, ") { observer.disconnect(); resolve(true); } };"
        "  const observer = new MutationObserver(test);"
        "  observer.observe(document, {subtree: true, childList: true, attributes: true});"
        "  setTimeout(() => { observer.disconnect(); resolve(false); }, ", integer_to_list(?WAIT_MS), ");"
        "  test();"
        "})"
    ],
    case evaluate(Browser, Promise) of
        <<"true">> -> ok;
        <<"false">> -> error({never_true, unicode:characters_to_binary(Condition)})
    end.

%% Skips events. The bytes after the last complete document stay in the process dictionary.
await_reply(Port, Pattern) ->
    Buffer = proplists:get_value(Port, get(), <<>>),
    case binary:split(Buffer, <<0>>) of
        [Document, Rest] ->
            put(Port, Rest),
            case re:run(Document, Pattern) of
                {match, _} -> Document;
                nomatch -> await_reply(Port, Pattern)
            end;
        [_] ->
            receive
                {Port, {data, Bytes}} -> put(Port, <<Buffer/binary, Bytes/binary>>);
                {Port, {exit_status, Status}} -> error({browser_exited, Status})
            after 2 * ?WAIT_MS -> error(no_reply_from_the_browser)
            end,
            await_reply(Port, Pattern)
    end.

field(Name, Reply) ->
    case re:run(Reply, ["\"", Name, "\":\"([^\"]*)\""], [{capture, [1], binary}]) of
        {match, [Value]} -> Value;
        nomatch -> error({unexpected_reply, Reply})
    end.
