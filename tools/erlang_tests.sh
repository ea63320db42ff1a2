# shellcheck shell=bash
# SPDX-License-Identifier: Apache-2.0
#
# Sourced by the scripts that run or lint the Erlang tests. They share one build for each release of OTP, which is made
# with the `erl' that is first in PATH, and without rebar3.
#
#   build_beams      compiles what changed: the library into $lib/ebin; tests and benchmarks into $lib/ct.
#                    The warnings of the compiler stay in the file `.warnings' of these directories
#   run_vms RUNNER   for each line `NAME MODULE...' of its input, calls RUNNER:main(Modules) in a VM of its own
#
# BARREL_P2P_JOBS is the number of VMs that run at once. Tests wait much, so the default exceeds the
# processors. With many more, nodes get too little processor time for the timeouts of the library.
# Needs $root, the checkout, as the working directory.

unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS BARREL_P2P_TOKEN BARREL_P2P_TOKEN_FILE BARREL_P2P_REVOKED
unset BARREL_P2P_NODE_DIR

processors=$(getconf _NPROCESSORS_ONLN)
build=$root/_build/ct/otp$(erl -noinput -eval 'io:put_chars(erlang:system_info(otp_release)), halt().')
export lib=$build/lib/barrel_p2p logs=$build/logs

# remove_outdated DIR SOURCE...: removes the beams of sources that are gone, or all beams if a header
# has changed or is gone. DIR/.inputs has a line for each source and header of the last build.
remove_outdated() {
    local out=$1 inputs gone
    shift
    inputs=$(printf '%s\n' "$@" && find include erlang_src ct test bench histories -name '*.hrl' -exec cksum {} + | sort)
    [ "$inputs" != "$(cat "$out/.inputs" 2>/dev/null)" ] || return 0
    mkdir -p "$out"
    touch "$out/.inputs"
    echo "$inputs" | grep -vxFf /dev/stdin "$out/.inputs" | while read -r gone; do
        case $gone in
            *.hrl) rm -f "$out"/*.beam ;;
            *) rm -f "$out/$(basename "$gone" .erl).beam" ;;
        esac
    done
    echo "$inputs" >"$out/.inputs"
}

# check_module_names DIR...: fails if two sources have one name, since only one of them would be loaded.
check_module_names() {
    find "$@" -name '*.erl' | sort | awk -F / '
        $NF in first { print "build: " first[$NF] " and " $0 " are one module: rename one"; bad = 1 }
        { first[$NF] = $0 }
        END { exit bad }' >&2
}

# compile DIR SOURCE...: compiles the sources that are new, changed or had a warning.
compile() {
    local out=$1 source module changed=()
    shift
    remove_outdated "$out" "$@"
    for source in "$@"; do
        module=${source##*/}
        if [ ! "$out/${module%.erl}.beam" -nt "$source" ] || { [ -s "$out/.warnings" ] && grep -qF "$source:" "$out/.warnings"; }; then
            changed+=("$source")
        fi
    done
    if [ ${#changed[@]} -eq 0 ]; then
        # A warning in a header still holds. Any other is of a source that is gone.
        grep -qs '\.hrl:' "$out/.warnings" || : >"$out/.warnings"
        return 0
    fi
    : >"$out/.warnings"
    # A behaviour must exist before its modules are compiled. The second run reports its faults.
    for source in $(grep -l '^-callback' "${changed[@]}"); do
        erlc +debug_info -I include -I "$lib/.." -o "$out" "$source" >/dev/null 2>&1 || true
    done
    printf '%s\n' "${changed[@]}" |
        xargs -P "$processors" -n $((${#changed[@]} / processors + 1)) \
            erlc +debug_info -I include -I "$lib/.." -pa "$lib/ebin" -o "$out" >>"$out/.warnings" 2>&1 && return
    cat "$out/.warnings" >&2
    return 1
}

# link_into DIR TARGET...: keeps a link that is right, because not every `ln' replaces one atomically.
link_into() {
    local dir=$1 target
    shift
    for target in "$@"; do
        [ "$dir/${target##*/}" -ef "$target" ] || ln -sfn "$target" "$dir/"
    done
}

# The lint calls this while tests run. If no source has changed, no file may be missing or empty at any moment.
# shellcheck disable=SC2046 # lists of words
build_beams() {
    local modules
    check_module_names erlang_src ct test bench histories || return
    mkdir -p "$lib"
    link_into "$lib" "$root/priv" "$root/include"
    compile "$lib/ebin" $(find erlang_src -name '*.erl' | sort) || return
    compile "$lib/ct" $(find ct test bench histories -name '*.erl' | sort) || return
    modules=$(cd "$lib/ebin" && echo *.beam | sed -E "s/([^ ]+)\.beam/'\1'/g; s/ /, /g")
    sed "s/{modules, *\[\]}/{modules, [$modules]}/" erlang_src/barrel_p2p.app.src >"$lib/ebin/.app.$$"
    mv "$lib/ebin/.app.$$" "$lib/ebin/barrel_p2p.app"
}

# run_vm RUNNER NAME MODULE...: prints the report in one piece, so that those of other VMs do not cut into it.
run_vm() {
    local runner=$1 name=$2 dir=$logs/$2 code=0 report
    shift 2
    rm -rf "$dir"
    mkdir -p "$dir"
    cd "$dir" || return 1
    SECONDS=0
    erl -noinput +Bd +sbwt none +sbwtdcpu none +sbwtdio none -pa "$lib/ebin" "$lib/ct" -s "$runner" main "$@" \
        >console.txt 2>report.txt || code=$?
    report=$(
        [ $code -eq 0 ] || tail -n 40 console.txt
        cat report.txt
        if [ $code -ne 0 ] && ! grep -aq '^%%% in brief: ' report.txt; then
            echo "%%% in brief: $name status $code, $(head -n 8 report.txt | tr -s ' \n' ' ')"
        fi
        [ $code -eq 0 ] || echo "%%% $name: failed with status $code; the logs are in $dir"
        echo "%%% $name: $SECONDS s"
    )
    printf '%s\n' "$report"
    [ $code -eq 0 ]
}
export -f run_vm

run_vms() {
    # shellcheck disable=SC2016 # bash expands the arguments
    xargs -P "${BARREL_P2P_JOBS:-$((2 * processors + 1))}" -L 1 bash -c 'run_vm "$@"' run_vm "$1" || return 1
}
