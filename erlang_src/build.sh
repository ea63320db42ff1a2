#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Runs after the Erlang compiler, as a hook of rebar3. Puts beside the compiled modules what other tools look for there:
#
#   doc/chunks   documentation for h/1 of the Erlang shell and of iex
#   src          a link to the sources, for relx in dev mode
#   esrc         links to the folders below a folder, because filelib:find_source/1 searches only one level
#
# A build never fails because of it: without the application edoc there is no documentation.
set -u

# The flags of `rebar3 shell' are for its node. Their relative paths do not exist in this directory.
unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS
export ERL_CRASH_DUMP_SECONDS=0

for out in "${REBAR_BARE_COMPILER_OUTPUT_DIR:-}" "${REBAR_DEPS_DIR:-}/barrel_p2p" "${REBAR_CHECKOUTS_OUT_DIR:-}/barrel_p2p"; do
    [ -f "$out/ebin/barrel_p2p.beam" ] || continue
    if [ -d "$out/erlang_src" ] && [ ! -e "$out/src" ]; then
        ln -s erlang_src "$out/src"
    fi
    for folder in erlang_src/*/*/; do
        [ -d "$out/$folder" ] && [ ! -e "$out/esrc/$(basename "$folder")" ] && mkdir -p "$out/esrc" && ln -sf "../${folder%/}" "$out/esrc/"
    done

    # tests need none
    case "$out" in */test/lib/*) continue ;; esac
    stamp=$out/doc/chunks/.made
    # Only the path of the build directory may have a space.
    if [ -f "$stamp" ]; then
        beams=$(cd "$out" && find ebin/ -name '*.beam' -newer doc/chunks/.made)
    else
        beams=$(cd "$out" && find ebin/ -name '*.beam')
    fi
    [ -n "$beams" ] || continue
    sources=$(for beam in $beams; do find erlang_src -name "$(basename "$beam" .beam).erl"; done)
    mkdir -p "$out/doc/chunks"
    # shellcheck disable=SC2086 # a list of words
    if erl +Q 1024 -noinput -pa "$out/ebin" -eval '
        {ok, _} = application:ensure_all_started(edoc),
        [Dir | Sources] = init:get_plain_arguments(),
        Layout = [{doclet, edoc_doclet_chunks}, {layout, edoc_layout_chunks}, {dir, Dir}],
        edoc:files(Sources, [{preprocess, true}, {includes, ["include"]} | Layout]),
        Modules = [filename:basename(Source, ".erl") || Source <- Sources],
        [(list_to_atom(Task)):write_docs(Dir) || "Elixir.Mix.Tasks." ++ _ = Task <- Modules],
        halt().' -extra "$out/doc" $sources >/dev/null 2>&1
    then
        : >"$stamp"
    fi
done
exit 0
