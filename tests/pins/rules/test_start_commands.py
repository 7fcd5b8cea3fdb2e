"""Which `taskset` and `numactl` commands a service runs when it starts."""

import itertools
import random
import shlex

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.pins.rules.start_commands import StartHost, find_affinity_commands


def find(command, files=(), **environment):
    """Return the commands found on a host with 8 CPUs, with "?" after those that are uncertain."""
    host = StartHost(CPUSet.parse("0-7"), CPUSet.parse("0-1"), dict(files).get)
    found = find_affinity_commands(shlex.split(command), environment, host)
    return [command.text + "?" * (not command.is_certain) for command in found]


def find_in_script(text, **environment):
    return find("/opt/run start", {"/opt/run": f"#!/bin/sh\n{text}\n", "/etc/db": "CPUS=4\n"}, **environment)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("/usr/bin/taskset -c 2,4-5 db --fast", "taskset -c 2,4-5"),
        ("nice chrt -f 1 taskset 0xF0 db", "taskset 0xF0"),
        ("db &\ntaskset -apc 2 $!", "taskset -apc 2"),
        ("taskset -pc 2 $$ > /dev/null 2>&1", "taskset -pc 2"),
        ("taskset -pc 2 $(pidof db)", "taskset -pc 2?"),
        ('cd /srv &&\n exec "/bin/taskset" \\\n --cpu-list "3" db', "taskset --cpu-list 3"),
        ("numactl --cpunodebind=1 db", "numactl --cpunodebind=1"),
        ("numactl -i all -C2 db", "numactl -i all -C2"),
        ("numactl -C 0-7 db", "numactl -C 0-7"),
        ("numactl -N all --membind 0 db", "numactl -N all --membind 0"),
        ("start-stop-daemon --start --exec /usr/bin/taskset -- -c 2 db", "taskset -- -c 2"),
        ("su db -s /bin/sh -c 'taskset -c 2 db'", "taskset -c 2"),
        ("eval 'taskset -c 2' db", "taskset -c 2"),
        ("[ -x /bin/db ] || exit 0\nexec taskset -c 2 db", "taskset -c 2"),
        ("echo \"it's $(date '+%F') #1\"; exec taskset -c 2 db", "taskset -c 2"),
        ("cat <<-'END'\n\tit's\n\tEND\ntaskset -c 2 db", "taskset -c 2"),
        ("options=(a b)\nusage() { echo; }\n(taskset -c 2 db)", "taskset -c 2"),
        ("export CPUS=2\ntaskset -c ${CPUS} db", "taskset -c 2"),
        ('taskset -c "${CPUS:-3}" db', "taskset -c 3"),
        ('. /etc/db\nif [ -n "$CPUS" ]; then taskset -c "$CPUS" db; fi', "taskset -c 4"),
        ('PIN="taskset -c 2"\nexec $PIN db', "taskset -c 2"),
        ('case "$1" in\n stop) taskset -c 1 db;;\n (start|run) taskset -c 2 db;;\n *) taskset -c 3 db\nesac', "taskset -c 2"),
        ("if false; then taskset -c 1 db; elif true; then taskset -c 2 db; else taskset -c 3 db; fi", "taskset -c 2"),
        ("taskset -c $(cat /etc/cpus) db", "taskset -c ...?"),
        ("[ -e /etc/fast ] && exec taskset -c 2 db", "taskset -c 2?"),
        ("[ -e /etc/slow ] && exec db\ntaskset -c 2 db", "taskset -c 2?"),
        ('if [ -e /etc/fast ]; then PIN="taskset -c 2"; else PIN=; fi\n$PIN db', "taskset -c 2?"),
        ('run() {\n [ "$1" = fast ] && taskset -c 2 db\n}\nrun fast', "taskset -c 2?"),
        ("function run { taskset -c 2 db; }", "taskset -c 2?"),
        ("while sleep 1; do taskset -c 2 db; done", "taskset -c 2?"),
        ("taskset -pc 2 $$ || echo not pinned", "taskset -pc 2?"),
        ("taskset -pc 2 $$ || exit 1", "taskset -pc 2"),
        ("if taskset -pc 2 $$; then echo pinned; fi", "taskset -pc 2?"),
    ],
)  # fmt: skip
def test_a_command_that_names_cpus_or_nodes_is_found(text, expected):
    assert find_in_script(text) == [expected]


@pytest.mark.parametrize(
    "text",
    [
        "numactl --interleave all mongod -m 4",
        "numactl --localalloc --physcpubind=+0-1 db",
        "numactl --show; numactl -H",
        "taskset -p $$; taskset -cp 1234 > /run/cpus 2>&1",
        "command -v taskset > /dev/null || echo try taskset -c 2 db",
        "# taskset -c 2 db\ndb # numactl -N 1 db",
        "mytaskset -c 2 db",
        "exec ssh backup taskset -c 2 db",
        "docker exec db taskset -c 2 vacuum",
        "db --note 'taskset -c 2 db'",
        'echo "usage:\n  taskset -c 2 db"',
        "cat <<END\ntaskset -c 2 db\nEND",
        "exec db\ntaskset -c 2 db",
        'UNUSED="taskset -c 2 db"',
        "taskset -c 0-7 db; taskset 0xffffffff db",
        '[ -n "$CPUS" ] && exec taskset -c 2 db',
        "exec ${CPUS:+taskset -c $CPUS} db",
        'if [ -e /etc/cpus ]; then taskset -c "$(cat /etc/cpus)" db; fi',
        'case $1 in bench) taskset -c 2 db;; esac',
        "taskset -c $(cut -d- -f1 /sys/fs/cgroup/pinfold.slice/cpuset.cpus.effective) db",
    ],
)  # fmt: skip
def test_a_script_that_does_not_restrict_its_cpus_is_accepted(text):
    assert find_in_script(text) == []


CALLS = (
    *("{}", "sh {}", "/bin/bash -eu -o pipefail {}", "sh -ec 'exec {}'", "env A=1 nice -n 5 {}", "/usr/bin/env bash {}"),
    *("numactl --interleave=all {}", "runuser -u db -- {}", "flock /run/lock -c {}"),
)  # fmt: skip
PATHS = ("/opt/inner", "./inner", '"$(dirname "$0")/inner"', "${0%/*}/inner", "$DIRECTORY/inner")


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("last", "expected"), [("exec taskset 0x20 db", ["taskset 0x20"]), ("taskset -p $$", [])])
def test_scripts_are_followed_through_every_way_to_call_them(last, expected):
    for first, second, path in itertools.product(CALLS, (*CALLS, ". {}", "exec {}"), PATHS):
        files = {"/usr/bin/outer": f"#!/bin/sh\n{second.format(path)}\n", "/usr/bin/inner": f"#!/bin/sh\n{last}\n"}
        files["/opt/inner"] = files["/usr/bin/inner"]
        assert find(first.format("outer"), files, DIRECTORY="/opt") == expected, (first, second, path)


def test_only_a_shell_reads_a_file_without_a_shell_in_its_first_line():
    files = {"/opt/plain": "taskset -c 2 db", "/opt/python": "#!/usr/bin/python3\ntaskset -c 2 db"}
    assert find("/bin/sh /opt/plain", files) == ["taskset -c 2"]
    assert find("/bin/db /opt/plain", files) == find("/opt/python", files) == []


def test_the_variables_of_a_unit_are_expanded_as_systemd_does():
    assert find("/usr/bin/env $PIN db", PIN="taskset -c 2") == ["taskset -c 2"]
    assert find("/usr/bin/taskset -c ${CPUS} db", CPUS="3") == ["taskset -c 3"]
    assert find("/bin/sh -c 'N=4; taskset -pc $$N $MAINPID'") == ["taskset -pc 4"]


@pytest.mark.long(light=True)
def test_the_search_ends_for_scripts_that_call_themselves_and_for_broken_ones():
    assert set(find_in_script("/opt/run; /opt/run; taskset -c 2 db")) == {"taskset -c 2"}
    pieces = shlex.split("""if then fi case in esac ';;' '(' ')' '{' '}' '"' "'" '$(' '${' '`' '<<' '\n' && . sh -c""")
    pieces += ("taskset", "numactl", "-pc", "-N", "2", "$X", "X=$X$X", "exec", "eval", "cd", "\\", "/opt/run", "export")
    draw = random.Random(1)
    for _ in range(400):
        text = " ".join(draw.choices(pieces, k=12))
        assert all(command.split()[0] in ("taskset", "numactl") for command in find_in_script(text))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("exec 200>/run/lock\nexec {log}>>/run/log\ntaskset -c 2 db", "taskset -c 2"),
        ("exec logger &\ntaskset -c 2 db", "taskset -c 2"),
        ("TASKSET=$(command -v taskset)\n$TASKSET -c 2 db", "taskset -c 2"),
        ("`which numactl 2>/dev/null` -N 1 db", "numactl -N 1"),
        ('PID="$(taskset -c 2 db --fork)"', "taskset -c 2?"),
        ("RUN=nice\nRUN+=' taskset -c 2'\n$RUN db", "taskset -c 2"),
        ("declare -r RUN='taskset -c 2'\n$RUN db", "taskset -c 2"),
        (': "${CPUS:=2}"\n[ -n "$CPUS" ] && exec taskset -c $CPUS db', "taskset -c 2"),
        ("su -lc 'taskset -c 2 db' db", "taskset -c 2"),
        ("runuser db --command='taskset -c 2 db'", "taskset -c 2"),
        ("daemon --user db 'taskset -c 2 db'", "taskset -c 2?"),
        ("tmux new-session -d 'taskset -c 2 db'", "taskset -c 2?"),
        ('start() {\n [ -n "$CPUS" ] && taskset -c $CPUS db\n}\n. /etc/db\nstart', "taskset -c 4?"),
        ('on() { taskset -c "$1" db; }\nfunction main { on 3; }\nmain', "taskset -c 3?"),
        ("for cpu in 2 3; do taskset -c $cpu db & done", "taskset -c 2?"),
        ("RUN='taskset -c 2'\n[ -e /etc/slow ] && RUN=nice\n$RUN db", "taskset -c 2?"),
        ('[ -n "$INVOCATION_ID" ] && exec taskset -c 2 db', "taskset -c 2?"),
        ('[ -n "$SET_ELSEWHERE" ] || exit 1\nexec taskset -c 2 db', "taskset -c 2"),
        ("eval A=1\n" * 50 + "eval taskset -c 2 db", "taskset -c 2"),
    ],
)
def test_common_idioms_do_not_hide_a_command(text, expected):
    assert find_in_script(text) == [expected]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("which numactl taskset bc awk; type taskset dd db; hash taskset dd db", []),
        ("db\nexit\ntaskset -c 2 bench", ["taskset -c 2?"]),
        ('taskset -c "$(cat /sys/devices/system/cpu/online)" db', []),
        ("CPUS=$(grep Cpus_allowed_list /proc/self/status | cut -f2)\ntaskset -c ${CPUS%%-*} db", []),
        ("case $1 in start) db; exit;; esac\ntaskset -c 2 bench", ["taskset -c 2?"]),
        ("taskset -pc 9 $$ || true\nexec db", ["taskset -pc 9?"]),
    ],
)
def test_a_command_that_cannot_fail_the_start_is_not_certain(text, expected):
    assert find_in_script(text) == expected


@pytest.mark.long
def test_the_work_is_bounded_for_long_scripts_and_commands():
    def count_reads(text):
        reads = []
        host = StartHost(
            CPUSet(), CPUSet(), lambda path: reads.append(path) or {"/run": f"#!/bin/sh\n{text}"}.get(path)
        )
        find_affinity_commands(["/run"], {}, host)
        return len(reads)

    assert count_reads("/run\n" * 100) == 1
    assert count_reads("env " + " ".join(f"/{number}" for number in range(2000))) < 1000


@pytest.mark.parametrize(
    ("scripts", "expected"),
    [
        ({"/0": "/0 again; true"}, set()),
        ({f"/{depth}": f"/{depth + 1}" for depth in range(30)}, {"/20"}),
        ({"/0": "#" * (1 << 18)}, {"/0"}),
        ({"/0": "env" + " -i" * 600}, {"/0"}),
    ],
    ids=["complete", "deep", "long", "arguments"],
)
def test_search_names_the_script_in_which_it_gave_up(scripts, expected):
    files = {path: f"#!/bin/sh\n{text}\n" for path, text in scripts.items()}
    skipped = set()
    assert find_affinity_commands(["/0"], {}, StartHost(CPUSet(), CPUSet(), files.get), skipped) == []
    assert skipped == expected
