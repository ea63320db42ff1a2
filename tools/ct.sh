#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs Common Test suites side by side, each in a VM of its own, with the OTP whose `erl' is first in PATH.
# Prints the failures and one summary for each suite, in the form of rebar3, which it does not need.
#
#   bash tools/ct.sh                 all suites of ct/
#   bash tools/ct.sh carrier maps    these suites
#
# BARREL_P2P_JOBS is the number of suites that run at once. Suites mostly wait, so the default is four per processor.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"
unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS

processors=$(getconf _NPROCESSORS_ONLN)
release=$(erl -noinput -eval 'io:put_chars(erlang:system_info(otp_release)), halt().')
build=$root/_build/ct/otp$release
export lib=$build/lib/barrel_p2p logs=$build/logs

# compile DIR SOURCE...: compiles the sources that changed. A new header or another list of sources compiles all.
compile() {
    local out=$1 inputs source changed=()
    shift
    inputs=$(printf '%s\n' "$@" && find include erlang_src ct test/support -name '*.hrl' -exec cksum {} + | sort)
    [ "$inputs" = "$(cat "$out/.inputs" 2>/dev/null)" ] || rm -rf "$out"
    mkdir -p "$out"
    echo "$inputs" >"$out/.inputs"
    for source in "$@"; do
        local module=${source##*/}
        [ "$out/${module%.erl}.beam" -nt "$source" ] || changed+=("$source")
    done
    [ ${#changed[@]} -gt 0 ] || return 0
    printf '%s\n' "${changed[@]}" |
        xargs -P "$processors" -n $((${#changed[@]} / processors + 1)) erlc -W0 +debug_info -I include -I "$lib/.." -o "$out"
}

# shellcheck disable=SC2046 # lists of words
build_all() {
    sh native/build.sh
    mkdir -p "$lib"
    ln -sfn "$root/priv" "$root/include" "$lib/"
    compile "$lib/ebin" $(find erlang_src -name '*.erl' | sort)
    # with the EUnit modules that the suites call
    compile "$lib/ct" $({
        find ct test/support -name '*.erl'
        grep -rhoE '[a-z0-9_]+_tests:' ct test/support --include '*.erl' | sort -u | sed 's/:/.erl/' | xargs -r -n 1 find test -name
    } | sort)
    local modules
    modules=$(cd "$lib/ebin" && echo *.beam | sed 's/\.beam//g; s/ /, /g')
    sed "s/{modules, *\[\]}/{modules, [$modules]}/" erlang_src/barrel_p2p.app.src >"$lib/ebin/barrel_p2p.app"
    ln -sfn "$root"/ct/*/*_SUITE_data "$lib/ct/"
}

# run_suite FILE: prints the report in one piece, so that those of other suites do not cut into it.
run_suite() {
    local suite dir code=0 report
    suite=$(basename "$1" .erl)
    dir=$logs/$suite
    rm -rf "$dir"
    mkdir -p "$dir"
    cd "$dir" || return 1
    SECONDS=0
    erl -noinput +Bd +sbwt none +sbwtdcpu none +sbwtdio none -pa "$lib/ebin" "$lib/ct" -s suite_runner main "$suite" \
        >console.txt 2>report.txt || code=$?
    report=$(
        [ $code -eq 0 ] || tail -n 40 console.txt
        cat report.txt
        [ $code -eq 0 ] || echo "%%% $suite: failed with status $code; the logs are in $dir"
        echo "%%% $suite: $SECONDS s"
    )
    printf '%s\n' "$report"
    [ $code -eq 0 ]
}
export -f run_suite

suites=()
for name in "${@:-*}"; do
    # shellcheck disable=SC2206 # a pattern
    found=(ct/*/${name%_SUITE}_SUITE.erl)
    if [ ! -f "${found[0]}" ]; then
        echo "ct: there is no suite $name in ct/" >&2
        exit 2
    fi
    suites+=("${found[@]}")
done

build_all
# The largest source first, so that the short suites fill the end of the run.
# shellcheck disable=SC2011,SC2016 # plain file names; bash expands $1
ls -S "${suites[@]}" | xargs -P "${BARREL_P2P_JOBS:-$((4 * processors))}" -n 1 bash -c 'run_suite "$1"' ct || exit 1
