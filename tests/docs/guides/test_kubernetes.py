"""The parts of the Kubernetes guide that the test cluster cannot check: other machines, and the trial without an agent."""

import os
import re

import pytest
import yaml

from pinfold.commands.doctor import run_checks
from pinfold.config.load import load
from pinfold.daemon.control.client import CONTROL_SOCKET
from pinfold.model.cpuset import CPUSet
from tests.config.resolve.kubelet.following import Node
from tests.docs.local_guides import Terminal
from tests.docs.pages import ROOT
from tests.e2e.guide import SECTIONS, read_kubelet_reservations
from tests.harness.agents import TWO_SOCKETS, pod_text
from tests.systemd.document import bash_blocks, blocks, guide_path, matches
from tests.topology.sysfs.sysfs_tree import regular

CHART = yaml.safe_load((ROOT / "charts/pinfold/values.yaml").read_text())["config"]
POLICIES = {key: CHART[key] for key in ("cpuManagerPolicy", "topologyManagerPolicy")}
# Logs each call of a Python program that changes a file, binds a socket, or starts or signals another program.
AUDIT = """
import os, sys
log = os.open(os.environ["AUDIT_LOG"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
CHANGES = "os.mkdir os.remove os.rename os.chmod os.chown os.symlink os.link os.kill os.system subprocess.Popen socket.bind"
def audit(event, arguments):
    if event in CHANGES.split() or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        if event != "open" or not isinstance(arguments[0], int):
            os.write(log, f"{event} {arguments}\\n".encode())
sys.addaudithook(audit)
"""


@pytest.mark.parametrize(
    ("threads", "machine", "reserved"),
    [
        pytest.param(1, regular(cores=2), "0", id="no SMT"),
        pytest.param(1, regular(cores=1, threads=2), "0", id="one core"),
        pytest.param(2, regular(cores=2, threads=2), "0-1", id="two cores"),
        pytest.param(2, TWO_SOCKETS, "0,16", id="two sockets"),
        pytest.param(2, TWO_SOCKETS.with_name("hybrid-p-e-cores"), None, id="hybrid"),
        pytest.param(2, regular(cores=4), "0-1", id="no SMT in a mixed pool"),
        pytest.param(4, regular(cores=2, threads=4), "0-3", id="4 threads"),
        pytest.param(8, regular(cores=2, threads=8), "0-7", id="8 threads"),
    ],
)
def test_amounts_of_steps_2_and_3_leave_no_warning_about_reserved_cpus(
    tmp_path, monkeypatch, threads, machine, reserved
):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-x7k2p")
    node = Node(tmp_path, "kubeadm", (yaml.safe_load(read_kubelet_reservations()[threads]), {}, {}), machine)
    node.host.config |= POLICIES | {"kubeReserved": CHART["kubeReserved"]}
    values = re.findall(r"--set config\.(\S+)=(\S+)", SECTIONS["3. Deploy"][0].replace("THREADS", str(threads)))
    (finding,) = (each for each in run_checks(load(node.host.file(), dict(values))) if each.check == "reserved")
    assert finding.level == "ok"
    assert reserved is None or finding.text == f"CPUs {reserved}"


@pytest.mark.parametrize(
    ("machine", "threads"), [("two-socket-smt", 2), ("hybrid-p-e-cores", 2), ("q-smt-control-off", 1)]
)
def test_step_2_lists_one_cpu_for_each_thread(machine, threads):
    path = SECTIONS["2. Prepare the node"][-1].removeprefix("cat /")
    assert len(CPUSet.parse((TWO_SOCKETS.with_name(machine) / path).read_text())) == threads


@pytest.mark.long
@pytest.mark.skipif(os.path.lexists(CONTROL_SOCKET.parent), reason="the commands would reach the installed agent")
def test_trial_has_the_policies_of_the_chart_and_writes_only_its_own_file(tmp_path):
    gather, explain = bash_blocks("kubernetes.md", "Try it without changing a node")
    (shown,) = (each.output for each in blocks(guide_path("kubernetes.md")) if each.text == explain)
    assert [key for key, value in POLICIES.items() if f"--set {key}={value}" not in explain] == []
    pods = [yaml.safe_load(pod_text(name, cpu)) for name, cpu in (("db", "4"), ("web", "500m"))]
    (tmp_path / "listed.yaml").write_text(yaml.safe_dump({"apiVersion": "v1", "kind": "List", "items": pods}))
    (tmp_path / "sitecustomize.py").write_text(AUDIT)
    (scratch := tmp_path / "scratch").mkdir()  # `explain` unpacks the file there
    done = Terminal(tmp_path, 0).run(
        f"export PYTHONPATH=. PYTHONDONTWRITEBYTECODE=1 AUDIT_LOG=audit.log TMPDIR=$PWD/scratch\n"
        f"kubectl() {{ cat listed.yaml; }}\n"
        f"{gather} --set node.root={TWO_SOCKETS}\n{explain}"
    )
    assert done.returncode == 0, done.stdout
    assert matches(shown, done.stdout), done.stdout
    changes = (tmp_path / "audit.log").read_text().splitlines()
    assert any("node.tar.gz" in each for each in changes)
    is_cleanup = re.compile(r"os\.remove \('[^/]+', \d+\)").fullmatch  # shutil.rmtree names a file in an open directory
    assert [each for each in changes if not ("node.tar.gz" in each or str(scratch) in each or is_cleanup(each))] == []
    assert list(scratch.iterdir()) == []
