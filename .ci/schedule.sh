# Runs the stages of .ci/run in the background, each in its own process group, and prints their output and durations.
# Reads `selected`, `follows`, `cores` and `work`. Calls stage_NAME for the stage NAME, and `stage_NAME PART` for NAME:PART.
# shellcheck shell=bash disable=SC2154

declare -A result started ended # by stage
declare -A running=()           # the stage of each process group
SKIPPED=77                      # the exit status of a stage that has nothing to do in this run
STOP_SECONDS=20                 # for the teardown of interrupted tests

clock() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

is_ready() {
    local other
    [ "${result[$1]}" = "not run" ] && ((${#running[@]} < cores)) || return 1
    for other in ${follows[$1]:-}; do [[ ${result[$other]:-passed} =~ passed|skipped ]] || return 1; done
}

start_stage() {
    result[$1]=running started[$1]=$SECONDS
    printf '\n== %s started at %s\n' "$1" "$(clock $SECONDS)"
    set -m # also keeps SIGINT enabled in the background
    ("stage_${1%%:*}" "${1#*:}") > "$work/$1.log" 2>&1 &
    set +m
    running[$!]=$1
}

end_stage() { # process group, result
    local stage=${running[$1]}
    unset "running[$1]"
    kill -KILL -- "-$1" 2> /dev/null || true # whatever the stage left behind
    result[$stage]=$2 ended[$stage]=$SECONDS
    printf '\n== %s %s after %s\n' "$stage" "$2" "$(clock $((SECONDS - started[$stage])))"
    cat "$work/$stage.log"
}

stop_stages() {
    local group end=$((SECONDS + STOP_SECONDS))
    for group in "${!running[@]}"; do kill -INT -- "-$group" 2> /dev/null || true; done
    for group in "${!running[@]}"; do
        while kill -0 -- "-$group" 2> /dev/null && ((SECONDS < end)); do sleep 0.2; done
        end_stage "$group" stopped
    done
    # The cluster is in no stage's process group. It stops when its tests have ended (Cluster.supervised).
    end=$((SECONDS + STOP_SECONDS))
    while grep -qzs "^CLUSTER_DIR=$work/" /proc/[0-9]*/environ && ((SECONDS < end)); do sleep 0.2; done
    findmnt --raw --noheadings --output TARGET | grep "^$work/" | xargs --no-run-if-empty umount --lazy || true
}

print_table() {
    local stage row='%-16s %-8s %7s %9s\n'
    # shellcheck disable=SC2059
    {
        printf "\n$row" STAGE RESULT START DURATION
        for stage in $selected; do
            if [ -v "ended[$stage]" ]; then
                printf "$row" "$stage" "${result[$stage]}" "$(clock "${started[$stage]}")" "$(clock $((ended[$stage] - started[$stage])))"
            else
                printf "$row" "$stage" "${result[$stage]}" - -
            fi
        done
        printf "$row" total "$1" "" "$(clock $SECONDS)"
    }
}

finish() {
    local status=$?
    trap '' INT TERM HUP PIPE
    set +e # the output may be closed
    stop_stages
    rm -rf --one-file-system "$work"
    print_table "$( ((status == 0)) && echo passed || echo failed)"
    exit "$status"
}

run_stages() {
    local stage group status
    for stage in $selected; do result[$stage]="not run"; done
    trap finish EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM HUP PIPE
    while :; do
        for stage in $selected; do ! is_ready "$stage" || start_stage "$stage"; done
        ((${#running[@]})) || return 0
        sleep 0.5
        for group in "${!running[@]}"; do
            ! kill -0 "$group" 2> /dev/null || continue
            wait "$group" && status=0 || status=$?
            case $status in
            0) end_stage "$group" passed ;;
            "$SKIPPED") end_stage "$group" skipped ;;
            *) end_stage "$group" failed; exit 1 ;;
            esac
        done
    done
}
