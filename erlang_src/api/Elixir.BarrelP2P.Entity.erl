%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `use BarrelP2P.Entity' makes an Elixir module the callback module of {@link barrel_p2p_entity}.
%%%
%%% ```
%%% defmodule Cart do
%%%   use BarrelP2P.Entity, name: :carts, store: {:map, :carts}
%%%
%%%   def init(_customer, :new), do: {:ok, []}
%%%   def init(_customer, {:saved, items}), do: {:ok, items}
%%%
%%%   def handle_call({:add, item}, _from, items), do: {:reply, :ok, [item | items]}
%%% end
%%%
%%% {:ok, _} = Supervisor.start_link([Cart], strategy: :one_for_one)
%%% :ok = Cart.call("ada", {:add, :tea})
%%% '''
%%%
%%% It takes the options of that module, where `name' and `module' default to your module. It defines
%%% `child_spec(options)', `call(key, request)', `call(key, request, timeout)', `cast(key, request)'
%%% and `delete(key)'. You can override each of them.
%%%
%%% The options of `use' are evaluated at compile time, and those in the supervisor override them. The
%%% functions always use the `name' of `use'. The default timeout of `call' is 30 s.
%%% @end
%%%
%%% This module is in Erlang, so that a mix project needs no second dependency. Its tests are in
%%% integrations/elixir.
-module('Elixir.BarrelP2P.Entity').

%% Callbacks
-export(['MACRO-__using__'/2, '__info__'/1]).
%% Internal
-export([merge/2]).

%% `given' stands for the options of `use'. The timeout covers the failover after a kill. The functions
%% have no documentation, because Elixir would warn about that of an override.
-define(TEMPLATE, <<"
    @behaviour :barrel_p2p_entity
    @barrel_p2p_entity BarrelP2P.Entity.merge(%{name: __MODULE__, module: __MODULE__}, given)
    @barrel_p2p_entity_name @barrel_p2p_entity.name

    def child_spec(options) do
      :barrel_p2p_entity.child_spec(BarrelP2P.Entity.merge(@barrel_p2p_entity, options))
    end

    def call(key, request), do: call(key, request, 30_000)

    def call(key, request, timeout) do
      :barrel_p2p_entity.call(@barrel_p2p_entity_name, key, request, timeout)
    end

    def cast(key, request), do: :barrel_p2p_entity.cast(@barrel_p2p_entity_name, key, request)

    def delete(key), do: :barrel_p2p_entity.delete(@barrel_p2p_entity_name, key)

    defoverridable child_spec: 1, call: 2, call: 3, cast: 2, delete: 1
">>).

%% @private Elixir compiles the macro `__using__/1' to a function of this name.
-spec 'MACRO-__using__'(Caller :: term(), QuotedOptions :: term()) -> Quoted :: term().
'MACRO-__using__'(_Caller, Options) ->
    Template = call_elixir('Elixir.Code', 'string_to_quoted!', [?TEMPLATE]),
    call_elixir('Elixir.Macro', postwalk, [Template, fun(Form) -> fill_in(Form, Options) end]).

%% @private Elixir finds the macros of a module with this function.
-spec '__info__'(atom()) -> term().
'__info__'(macros) -> [{'__using__', 1}];
'__info__'(struct) -> nil;
'__info__'(exports_md5) -> ?MODULE:module_info(md5);
'__info__'(functions) -> [{merge, 2}];
'__info__'(deprecated) -> [];
'__info__'(Key) -> ?MODULE:module_info(Key).

%% @private The values are checked at the start of the entities.
-spec merge(Defaults :: map(), Given :: term()) -> map().
merge(Defaults, Given) ->
    case barrel_p2p_options:to_map(Given) of
        #{} = Options ->
            maps:merge(Defaults, Options);
        _ ->
            Text = call_elixir('Elixir.Kernel', inspect, [Given]),
            Message = <<"expected the options of entities as a keyword list, got: ", Text/binary>>,
            error(call_elixir('Elixir.ArgumentError', exception, [Message]))
    end.

%% A form without a line gets the line of `use'. The user's aliases must not apply to the template.
fill_in({given, _Meta, nil}, Options) -> Options;
fill_in({'__aliases__', _Meta, Names}, _Options) -> {'__aliases__', [], ['Elixir' | Names]};
fill_in({Name, Meta, Arguments}, _Options) -> {Name, lists:keydelete(line, 1, Meta), Arguments};
fill_in(Literal, _Options) -> Literal.

%% xref and dialyzer run without Elixir, and would report a direct call.
call_elixir(Module, Function, Arguments) ->
    apply(Module, Function, Arguments).
