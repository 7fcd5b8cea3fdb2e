# What each stage of .ci/run does. A stage needs only `packages`, and keeps its files in `work`.
# shellcheck shell=bash disable=SC2154,SC2164

# The slow tests in these directories run against the wheel, and all others against the source.
WHEEL_TESTS=(tests/{checkpoints,commands,config,daemon,explain,model,occupancy,parts/queues,parts/teams,podresources,pods,policies,reconcile,startup,status,support})
WORKERS=3 # of the unprivileged tests, which spend much of their time waiting
NO_TESTS=5 # the exit status of pytest
export PYTEST_ADDOPTS="--durations=0 --durations-min=2 --maxprocesses=$WORKERS"

stage_packages() {
    apt-get -qq update
    apt-get -qq install -y --no-install-recommends make > /dev/null
    make venv
    .venv/bin/python -m tests.rotation select > "$work/rotation"
    [ "$selected" != "packages lint" ] || return 0
    rotating make packages
    # For `unprivileged`, which cannot read root's Python. Only the link is on its PATH, which keeps Debian's other programs.
    micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$work/python" "python=$(< .python-version)"
    mkdir "$work/bin"
    ln -s "$work/python/bin/python3" "$work/bin"
}

rotating() { PINFOLD_ROTATION=$(< "$work/rotation") "$@"; }

stage_lint() {
    make lint
    .venv/bin/python -m release.api_docs "$work/api"
}

# Runs a command in a cgroup with a CPU weight. A nice value would not protect a stage from the cluster's nodes, which have
# cgroups of their own. The cluster needs less than one core, but in bursts.
# A starved virtual machine needs more CPU time in total, because its timers fire at the same rate.
declare -A WEIGHTS=([cluster]=15360 [vm]=20480 [tests]=10240 [tools]=10240)
weighted() { # a key of WEIGHTS, the command
    local group
    group=/sys/fs/cgroup/cpu$(awk -F: '$2 ~ /(^|,)cpu(,|$)/ { print $3 }' /proc/self/cgroup)
    [ -w "$group/cpu.shares" ] || { "${@:2}"; return; } # cgroup v2, which runs no cluster
    mkdir -p "$group/pinfold-ci-$1"
    echo "${WEIGHTS[$1]}" > "$group/pinfold-ci-$1/cpu.shares"
    (echo 0 > "$group/pinfold-ci-$1/cgroup.procs" && "${@:2}") || return
    rmdir "$group/pinfold-ci-$1" 2> /dev/null || true
}

copy_checkout() { # the name of the copy, pathspecs
    local copy=$work/home/$1
    [ ! -d "$copy" ] || return 0
    mkdir -p "$copy"
    git ls-files -z --cached --others --exclude-standard -- "${@:2}" | tar -c --null -T - | tar -x -C "$copy"
    chown -R nobody:nogroup "$work/home"
}

# As a newcomer: no privileges, the usual descriptor limit, the Python of .python-version, and a copy of the checkout.
# The PID namespace hides the kubelets and agents of the test cluster.
unprivileged() ( # the name of the copy, commands
    cd "$work/home/$1"
    ulimit -n 1024
    weighted tests unshare --pid --fork --kill-child --mount-proc bash -c '"$@"; exit' init \
        setpriv --reuid=nobody --regid=nogroup --clear-groups --no-new-privs \
        env -u XDG_CACHE_HOME -u PINFOLD_ROTATION -u PINFOLD_ROTATION_BASE HOME="$work/home" USER=nobody LOGNAME=nobody PATH="$work/bin:/usr/local/bin:/usr/bin:/bin" bash -euc "$2"
)

stage_test() {
    local number command began
    copy_checkout pinfold
    for number in 1 2; do
        command=$(awk -v want="$number" '/^```/ { open = !open; if (open) number++; next } open && number == want' README.md)
        began=$SECONDS
        echo "\$ $command"
        unprivileged pinfold "$command"
        echo "README command $number took $((SECONDS - began)) s"
    done
}

copy_test_vectors() { [ ! -d ../shared ] || [ -d "$work/home/shared" ] || cp -rL ../shared "$work/home/shared"; }

stage_slow() {
    copy_checkout pinfold
    copy_test_vectors
    unprivileged pinfold "PYTEST_ADDOPTS+=' ${WHEEL_TESTS[*]/#/--ignore=}' make test-long"
    weighted tests .venv/bin/python -m pytest -q --long tests/comparison # the copy has no git history
}

stage_root() {
    rotating make test-root
    rotating .venv/bin/python -m tests.rotation passed root
}

stage_tools() {
    rotating weighted tools make test-tools
    rotating .venv/bin/python -m tests.rotation passed tools
}

# Its many short commands must not queue behind the cluster's nodes.
stage_cluster() {
    TMPDIR=$work rotating weighted cluster nice -n -10 make test-e2e
    rotating .venv/bin/python -m tests.rotation passed cluster
}

# The installed wheel, without the source beside it.
stage_wheel() {
    .venv/bin/python -m build --wheel --no-isolation --outdir "$work/dist" > /dev/null
    "$work/bin/python3" -m venv "$work/venv"
    "$work/venv/bin/pip" install -q --no-deps -r requirements.lock
    "$work/venv/bin/pip" install -q --no-deps "$work"/dist/*.whl
    copy_checkout wheel ':!agent'
    copy_test_vectors
    unprivileged wheel "$work/venv/bin/pinfold demo > /dev/null
        pytest() { $work/venv/bin/python -m pytest -q -n $WORKERS \"\$@\"; }
        pytest tests/commands/test_{about,help}.py tests/commands/docs tests/commands/run/test_run_directory.py tests/startup/test_run.py
        pytest --long -m 'long and not real' ${WHEEL_TESTS[*]}"
}

# A scenario that was asked for by name runs all the steps that its platform supports.
stage_vm() {
    local checks status=0
    checks=$(< "$work/rotation")
    ((is_full_run)) || checks+=,all
    PINFOLD_ROTATION=$checks weighted vm .venv/bin/python -m pytest -q --long --basetemp="$work/vm" "tests/node_vm/test_$1.py" ||
        status=$?
    ((status != 0)) || PINFOLD_ROTATION=$checks .venv/bin/python -m tests.rotation passed "vm:$1"
    ((status != NO_TESTS)) || status=$SKIPPED
    return "$status"
}
