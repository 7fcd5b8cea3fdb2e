"""`kubectl pinfold` with a real kubectl, against a small API server: flags, output formats and errors."""

import json
import os
import re
import select
import shutil
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from pinfold.model.problems import Problem
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.support.progress import DELAY_SECONDS
from tests.daemon.publish.tainted_node import DEDICATED, STARTUP
from tests.e2e import packages
from tests.harness.agents import PATIENCE_SECONDS, pod_text
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.harness.ports import reserve_port
from tests.harness.terminal import capture_terminal, in_terminal, render_screen, too_wide
from tests.harness.waiting import wait_until
from tests.occupancy.cluster.agents import Worker, agent_pod, small
from tests.policies.cpu_machines import regular
from tests.tools.kubectl.api_server import APIServer, User, user_of

pytestmark = pytest.mark.real


@pytest.fixture
def server() -> APIServer:
    """A cluster in which n1 has a pinned pod, n2 reports a problem with control characters, and n3 has no agent."""
    pods = (named("db", guaranteed("4")), replace(named("web", app()), namespace="team", labels={"tier": "front"}))
    first, second, bare = Worker(small(), *pods), Worker(name="n2"), Worker(name="n3")
    second.show(problems=(Problem("NRI: \x1b[2Jgone\nn9 Ready"),))
    return APIServer(
        {
            "nodes": [first.node({"pool": "db"}), second.node(), bare.node()],
            "noderesourcetopologies": [each.topology(Heartbeat(time.time(), 60)) for each in (first, second)],
            "pods": [first.pod("db"), first.pod("web"), agent_pod("n1"), agent_pod("n2")],
        }
    )


@pytest.fixture
def user(server: APIServer, tmp_path: Path) -> Iterator[User]:
    with user_of(server, tmp_path, packages.kubernetes()) as found:
        yield found


def output(user: User, *arguments: str) -> str:
    done = user.kubectl("pinfold", *arguments)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_nodes_command_prints_a_table(user: User) -> None:
    assert output(user, "nodes").splitlines() == [
        "NAME   STATUS     POLICY                           FREE-CPUS   FREE-MEMORY       REASON",
        "n1     Ready      static/Static/single-numa-node   0:3,1:0     0:63GiB,1:63GiB",
        "n2     Degraded   static/Static/single-numa-node   0:3,1:4     0:63GiB,1:64GiB   NRI: \\u001b[2Jgone\\nn9 Ready",
        (
            "n3     NoAgent    <none>                           <none>      <none>            "
            "no agent pod and no NodeResourceTopology object"
        ),
    ]


def test_nodes_command_shows_a_startup_taint_and_what_to_check(server: APIServer, user: User) -> None:
    for each, taint in zip(
        server.objects["nodes"], (STARTUP, DEDICATED, STARTUP | {"effect": "NoExecute"}), strict=True
    ):
        each["spec"] = {"taints": [taint]}
    first, second, third = output(user, "nodes", "--no-headers").splitlines()
    assert [row.split()[1] for row in (first, second, third)] == ["Ready,Tainted", "Degraded", "NoAgent,Tainted"]
    assert "check its version and its log" in first
    assert "nodeSelector and tolerations" in third
    assert output(user, "nodes", "-o", "jsonpath={.items[*].startupTaint}").split() == ["true", "false", "true"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("nodes -o name", "node/n1 node/n2 node/n3"),
        ("nodes -oname --chunk-size=1", "node/n1 node/n2 node/n3"),
        ("nodes -o=name -l pool=db", "node/n1"),
        ("nodes node/n3 n1 -o name", "node/n3 node/n1"),
        ("nodes -o name --sort-by=.health", "node/n2 node/n3 node/n1"),
        ("nodes n1 -o jsonpath={.numaNodes[*].free.cpu}", "3 0"),
        ("nodes -o jsonpath={.items[?(@.health=='Ready')].metadata.name}", "n1"),
        ("nodes n2 -o go-template={{.reason}}", "NRI: \\u001b[2Jgone\\nn9 Ready"),
        ("nodes -o custom-columns=N:metadata.name,MODE:.mode", "N MODE n1 Enforcing n2 Enforcing n3 <none>"),
        ("pods --no-headers", "db n1 Pinned 4-7 1 1"),
        ("pods --no-headers=true -o wide", "db n1 Pinned 4-7 1 1 app=4-7"),
        ("pods -n team -o name", "pod/web"),
        ("-n team pods -o name", "pod/web"),
        ("--context team pods -o name", "pod/web"),
        (
            "pods -A -l tier=front --no-headers",
            "team web n1 Shared <none> <none> <none> QoS class BestEffort: container app has no cpu or memory limit",
        ),
        ("pods -A --status pinned -o name", "pod/db"),
        ("pods -A --field-selector spec.nodeName=n2 -o name", "pod/pinfold-n2"),
        ("pods --all-namespaces=false -o name --request-timeout=30s --disable-compression", "pod/db"),
    ],
)
def test_kubectl_flags_and_output_formats_are_supported(user: User, arguments: str, expected: str) -> None:
    assert output(user, *arguments.split(" ")).split() == expected.split()


@pytest.mark.parametrize("command", ["nodes", "pods -A", "fit -f"])
def test_tables_fit_the_terminal_also_for_a_large_node(tmp_path: Path, command: str) -> None:
    names = [f"checkout-service-backend-7d9f8b6c5d-p{number:04}" for number in range(70)]
    pods = [named(name, guaranteed("9") if number < 25 else app()) for number, name in enumerate(names)]
    machine = node(regular(256, numa=8), memory_policy="Static", topology_policy="single-numa-node")
    large = Worker(machine, *pods, name="ip-10-0-123-45.eu-west-1.compute.internal")
    troubled = Worker(name="東京データセンター第二計算ノード")
    troubled.show(problems=(Problem("NRI: \x1b[2Jthe connection to the container runtime was lost"),))
    server = APIServer(
        {
            "nodes": [each.node() for each in (large, troubled)],
            "noderesourcetopologies": [each.topology(Heartbeat(time.time(), 60)) for each in (large, troubled)],
            "pods": [*map(large.pod, names), agent_pod(large.name), agent_pod(troubled.name)],
        }
    )
    (tmp_path / "pod.yaml").write_text(pod_text("big", "12"))
    words = ["pinfold", *command.split(), *([str(tmp_path / "pod.yaml")] if command == "fit -f" else [])]
    with user_of(server, tmp_path, packages.kubernetes()) as user:
        lines, piped = in_terminal(["kubectl", *words], 80, user.environment), user.kubectl(*words).stdout
    assert too_wide(lines, 80) == []
    assert "\x1b" not in "".join(lines)
    assert (large.name in piped, "REASON" in piped, "REASON" in lines[0]) == (True, True, False)
    expected = {"nodes": "runtime was lost", "pods -A": "p0069", "fit -f": "TopologyAffinityError"}[command]
    assert expected in " ".join(" ".join(lines).split())


def test_slow_server_shows_progress_and_leaves_only_the_table(server: APIServer, tmp_path: Path) -> None:
    class SlowServer(APIServer):
        def answer(self, asked, to):
            if asked.path.endswith("/nodes"):
                time.sleep(DELAY_SECONDS + 1)
            super().answer(asked, to)

    with user_of(SlowServer(server.objects), tmp_path, packages.kubernetes()) as user:
        written = capture_terminal(["kubectl", "pinfold", "nodes", "-o", "name"], 80, user.environment)
    assert "\rlisting nodes ... " in written
    assert render_screen(written) == ["node/n1", "node/n2", "node/n3", ""]


def test_json_and_yaml_output_contain_the_same_list(user: User) -> None:
    listed = json.loads(output(user, "pods", "-A", "-o", "json"))
    assert yaml.safe_load(output(user, "pods", "-A", "-o", "yaml")) == listed
    assert (listed["kind"], listed["items"][0]["containers"][0]["enforcement"]) == ("List", "applied")
    assert json.loads(output(user, "pods", "db", "-o", "json")) == listed["items"][0]


def test_token_and_impersonation_flags_are_sent_to_api_server(user: User, server: APIServer) -> None:
    output(user, "--token=other", "nodes", "--as", "dev", "--as-group=a", "--as-group=b")
    for request in server.requests:
        impersonated = sorted(value for name, value in request.headers if name.startswith("Impersonate"))
        assert (request.token, impersonated) == ("other", ["a", "b", "dev"])
    assert len(server.requests) == 3


def test_prompt_of_a_credential_plugin_is_shown(user: User, server: APIServer) -> None:
    version = "client.authentication.k8s.io/v1"
    credential = json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": {"token": "%s"}})
    script = f"printf 'Code: ' >&2; read code < $HOME/code; printf '{credential}' $code"
    login = {"apiVersion": version, "command": "/bin/sh", "args": ["-c", script], "interactiveMode": "Never"}
    home = Path(user.environment["HOME"])
    (home / "login.yaml").write_text(json.dumps({"users": [{"name": "sso", "user": {"exec": login}}]}))
    os.mkfifo(home / "code")
    environment = user.environment | {"KUBECONFIG": f"{user.environment['KUBECONFIG']}:{home / 'login.yaml'}"}
    command = ["kubectl", "pinfold", "nodes", "--user=sso"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        for _ in server.objects:  # one request for each kind
            shown = select.select([process.stderr], [], [], PATIENCE_SECONDS)[0]
            (home / "code").write_text("1234\n")
            assert shown
            assert process.stderr.read(6) == b"Code: "
    assert (process.returncode, {each.token for each in server.requests}) == (0, {"1234"})


def test_server_url_with_a_path_prefix_is_supported(server: APIServer, tmp_path: Path) -> None:
    """kubectl before 1.34 drops the path of the server URL, so the host's own kubectl is tested too."""
    server.prefix = "/k8s/clusters/c-1"
    for program in filter(None, (packages.kubernetes() / "kubectl", shutil.which("kubectl"))):
        with user_of(server, tmp_path, Path(program).parent) as user:
            assert output(user, "nodes", "n1", "-o", "name") == "node/n1\n"


def test_fit_command_lists_nodes_and_sets_exit_status(user: User) -> None:
    done = user.kubectl("pinfold", "fit", "-f", "-", stdin=pod_text("big", "4"))
    assert done.returncode == 0
    assert [line.split()[:3] for line in done.stdout.splitlines()[1:]] == [
        ["n2", "Yes", "estimate"],
        ["n1", "No", "exact"],
        ["n3", "No", "exact"],
    ]
    assert done.stderr == "pod/big: 1 of 1 pod can be pinned now (estimate); 1 of 3 nodes fit\n"
    done = user.kubectl("pinfold", "fit", "-f", "-", "-o", "name", "-l", "pool=db", stdin=pod_text("big", "4"))
    assert (done.returncode, done.stdout) == (1, "")


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("nodes n9", 1, "nodes n9 not found"),
        ("pods web", 1, "pods web not found in namespace default"),
        ("pods -n empty", 0, "No resources found in empty namespace."),
        ("nodes -o xml", 2, "unknown output format"),
        ("nodes -o custom-columns=N", 2, "HEADER:JSONPATH"),
        ("nodes -o jsonpath={.items[", 2, "-o jsonpath: "),
        ("nodes --context absent", 3, "absent"),
        ("nodes --request-timeout=soon", 3, "timeout"),
        ("fit", 2, "-f FILE"),
        ("fit -f absent.yaml", 2, "absent.yaml: No such file"),
        ("fit -f -", 2, "standard input: no pod found: the input is empty"),
    ],
)
def test_usage_errors_are_explained(user: User, arguments: str, status: int, message: str) -> None:
    done = user.kubectl("pinfold", *arguments.split())
    assert (done.returncode, done.stdout) == (status, "")
    assert message in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("command", ["nodes", "pods", "wait -l app=db --timeout=1h"])
def test_list_that_never_ends_is_refused(server: APIServer, tmp_path: Path, command: str) -> None:
    class CachingProxy(APIServer):
        def answer(self, asked, to):
            self.requests.append(asked)
            to.json({"metadata": {"continue": "same" if len(self.requests) < 5 else ""}, "items": []})

    proxy = CachingProxy(server.objects)
    with user_of(proxy, tmp_path, packages.kubernetes()) as user:
        done = user.kubectl("pinfold", *command.split())
    assert (done.returncode, done.stdout, len(proxy.requests)) == (3, "", 2)
    assert "the list never ends, because the server repeats a continue token" in done.stderr


def test_missing_crd_is_an_error(user: User, server: APIServer) -> None:
    del server.objects["noderesourcetopologies"]
    done = user.kubectl("pinfold", "pods")
    assert done.returncode == 3
    assert "no CustomResourceDefinition noderesourcetopologies.topology.node.k8s.io" in done.stderr


def test_missing_list_permission_fails_nodes_command_but_not_pods_command(user: User, server: APIServer) -> None:
    server.forbidden = {"/api/v1/nodes", "/api/v1/pods"}
    done = user.kubectl("pinfold", "nodes")
    assert done.returncode == 3
    assert 'User "dev" cannot list it' in done.stderr
    assert "you need permission to list nodes at the cluster scope" in done.stderr
    done = user.kubectl("pinfold", "pods")
    assert (done.returncode, "Pinned" in done.stdout) == (0, True)
    assert "detected only when its heartbeat expires" in done.stderr


@pytest.mark.parametrize(
    ("version", "kind", "spec", "status"),
    [
        ("ray.io/v1", "RayJob", "{clusterSelector: {a: b}}", 0),
        ("ray.io/v1", "RayJob", "{cpu: 2}", 2),
        ("ceph.rook.io/v1", "CephCluster", "{resources: {osd: {limits: {cpu: 2}}}}", 0),
    ],
)
def test_fit_shows_the_other_workloads_if_one_cannot_be_checked(user, version, kind, spec, status) -> None:
    unknown = f"apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a}}\nspec: {spec}"
    done = user.kubectl("pinfold", "fit", "-f", "-", "-o", "name", stdin=f"{pod_text('big', '4')}\n---\n{unknown}")
    assert (done.returncode, done.stdout) == (status, "node/n2\n")
    assert done.stderr.splitlines()[-1].startswith("not checked: standard input:")


def test_defaults_in_a_kuberc_do_not_break_the_requests(user: User) -> None:
    options = {"get": {"output": "wide", "watch": "true", "selector": "a=b"}, "patch": {"dry-run": "server"}}
    defaults = [
        {"command": command, "options": [{"name": name, "default": value} for name, value in values.items()]}
        for command, values in options.items()
    ]
    kuberc = {"apiVersion": "kubectl.config.k8s.io/v1beta1", "kind": "Preference", "defaults": defaults}
    (directory := Path(user.environment["HOME"], ".kube")).mkdir()
    (directory / "kuberc").write_text(json.dumps(kuberc))
    assert output(user, "pods", "db", "-o", "jsonpath={.state}") == "Pinned"


@pytest.mark.parametrize(
    ("flags", "variables", "namespace"),
    [
        pytest.param([], {}, "shop", id="of the service account"),
        pytest.param([], {"POD_NAMESPACE": "own"}, "own", id="POD_NAMESPACE"),
        pytest.param(["--context=team"], {"POD_NAMESPACE": "own"}, "team", id="of the context"),
        pytest.param([], {"POD_NAMESPACE": "own", "KUBERNETES_SERVICE_HOST": ""}, "default", id="not in a pod"),
    ],
)
def test_namespace_in_a_pod_is_the_one_that_kubectl_uses(server, user, flags, variables, namespace) -> None:
    script = """
        mount -t tmpfs none /var/run/; account=/var/run/secrets/kubernetes.io/serviceaccount
        mkdir -p $account; echo token > $account/token; echo shop > $account/namespace
        export PATH=$PROGRAMS; kubectl get pods "$@"; kubectl pinfold pods "$@"; kubectl pinfold wait db --timeout=0s "$@"
    """
    in_pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "1"} | variables
    environment = user.environment | in_pod | {"PROGRAMS": user.environment["PATH"], "PATH": os.environ["PATH"]}
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh", *flags]
    subprocess.run(command, env=environment, capture_output=True, check=False)
    paths = [each.path for each in server.requests if "/namespaces/" in each.path]
    assert paths == [f"/api/v1/namespaces/{namespace}/pods"] * 3


def replica(name: str, *, is_verified: bool = True, **metadata: str) -> dict:
    pod = Worker(small(), replace(named(name, guaranteed("2")), labels={"app": "db"})).running_pod(name)
    pod["metadata"] |= metadata | ({} if is_verified else {"annotations": {}})
    return pod


def count_lists(server: APIServer) -> int:
    return sum("watch" not in each.query for each in server.requests)


def test_wait_command_lists_the_pod_once_and_then_watches_it(server: APIServer, user: User) -> None:
    server.objects["pods"] = [replica("db", is_verified=False)]
    server.events.put({"type": "MODIFIED", "object": replica("db", is_verified=False)})
    server.events.put({"type": "MODIFIED", "object": replica("db")})
    assert output(user, "wait", "pod/db") == "pod/db pinned\n"
    assert [
        (each.path, each.query["fieldSelector"], each.query.get("resourceVersion")) for each in server.requests
    ] == [("/api/v1/namespaces/default/pods", "metadata.name=db", version) for version in (None, "7")]


def test_wait_command_needs_all_named_pods_at_the_same_time(server: APIServer, user: User) -> None:
    server.objects["pods"] = [replica("a"), replica("b", is_verified=False), replica("other", is_verified=False)]
    for pod in (replica("a", is_verified=False), replica("b")):
        server.events.put({"type": "MODIFIED", "object": pod})
    server.events.put({"type": "MODIFIED", "object": replica("a", deletionTimestamp="2026-01-01T00:00:00Z")})
    done = user.kubectl("pinfold", "wait", "pods", "a", "b", "--timeout=1h")
    assert (done.returncode, done.stdout) == (1, "pod/b pinned\n")
    assert "pod default/a is not pinned at its requested size: the pod is terminating" in done.stderr
    assert server.sent == [("pods", "a"), ("pods", "b")]
    second = server.requests[1].query  # otherwise the watch could replay an older state of b
    assert (second["resourceVersion"], second["resourceVersionMatch"]) == ("7", "Exact")


def test_wait_command_with_a_selector_waits_for_the_replacement_of_a_pod(server: APIServer, user: User) -> None:
    server.objects["pods"] = [replica("old", deletionTimestamp="2026-01-01T00:00:00Z")]
    server.events.put({"type": "DELETED", "object": replica("old")})
    server.events.put({"type": "ADDED", "object": replica("new", is_verified=False)})
    server.events.put({"type": "MODIFIED", "object": replica("new")})
    assert output(user, "wait", "pod", "-l", "app=db") == "pod/new pinned\n"
    assert [each.query["labelSelector"] for each in server.requests] == ["app=db"] * 2


@pytest.mark.parametrize("cause", ["forbidden", "expired", "closed"])
def test_wait_command_lists_again_without_a_watch(server: APIServer, user: User, cause: str) -> None:
    server.objects["pods"] = [replica("db", is_verified=False)]
    server.may_watch = cause != "forbidden"
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(output, user, "wait", "db")
        wait_until(lambda: len(server.requests) > (1 if server.may_watch else 3))
        server.objects["pods"] = [replica("db")]
        server.events.put({"type": "ERROR", "object": {"code": 410}} if cause == "expired" else None)
        assert waiting.result() == "pod/db pinned\n"
    assert len(server.requests) - count_lists(server) == 1


@pytest.mark.parametrize(
    ("failure", "timeout", "status"),
    [
        ({"code": 500, "message": "etcdserver: leader changed"}, "1h", 0),
        ({"code": 503, "reason": "ServiceUnavailable", "message": "starting"}, "1h", 0),
        ({"code": 429, "reason": "TooManyRequests", "message": "later"}, "1h", 0),
        ({"code": 500, "reason": "InternalError", "message": "storage"}, "0s", 3),
        ({"code": 401, "reason": "Unauthorized", "message": "who"}, "1h", 3),
        ({"code": 403, "reason": "Forbidden", "message": "no"}, "1h", 3),
    ],
)
def test_wait_command_retries_only_after_a_passing_error(server, user, failure, timeout, status) -> None:
    server.objects["pods"], server.failures = [replica("db")], [failure] * 2
    done = user.kubectl("pinfold", "wait", "db", f"--timeout={timeout}")
    assert (done.returncode, len(server.requests)) == (status, 1 if status else 3)
    assert done.stderr.count(failure["message"] + "; retrying") == (not status)


def test_wait_command_retries_until_the_timeout_while_the_server_is_down(user: User) -> None:
    done = user.kubectl("pinfold", "wait", "db", "--timeout=5s", f"--server=https://127.0.0.1:{reserve_port()}")
    assert (done.returncode, done.stderr.count("was refused"), done.stderr.count("retrying")) == (3, 2, 1)


@pytest.mark.parametrize("observed", [{"observedGeneration": 1}, {}], ids=["1.34", "1.33"])
def test_wait_command_does_not_wait_for_an_infeasible_resize(server: APIServer, user: User, observed: dict) -> None:
    pod = replica("db", generation=1)
    pod["status"]["conditions"] = [{"type": "PodResizePending", "status": "True", "reason": "Infeasible", **observed}]
    server.objects["pods"] = [pod]
    done = user.kubectl("pinfold", "wait", "db", "--timeout=1h")
    assert (done.returncode, "the resize is Infeasible" in done.stderr) == (1, True)
    assert len(server.requests) == (1 if observed else 3)


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("wait db --timeout=0s", 1, "pod default/db is not pinned at its requested size: container app is not running"),
        ("wait db --timeout=2s", 1, "container app is not running"),
        ("wait db gone --timeout=1h", 1, "pods gone not found in namespace default"),
        ("wait -l a=b --timeout=1h", 1, "no unfinished pod matches a=b in namespace default"),
        ("wait web -n team --timeout=1h", 1, "requests no exclusive CPUs: QoS class BestEffort"),
        ("wait db --timeout=1h --context=absent", 3, "absent"),
        ("wait db --timeout=30", 2, "write 30s or 2m"),
        ("wait deployment/db", 2, "select a workload's pods by their labels"),
        ("wait db -l a=b", 2, "either the names of pods, or a selector"),
        ("wait", 2, "either the names of pods, or a selector"),
    ],
)
def test_wait_command_says_why_it_fails(user: User, arguments: str, status: int, message: str) -> None:
    done = user.kubectl("pinfold", *arguments.split())
    assert (done.returncode, done.stdout, message in done.stderr) == (status, "", True)


@pytest.mark.parametrize(
    ("arguments", "numbers"),
    [
        ("pods db7 -n team", [7]),
        ("pods db7 db9 -n team", [7, 9]),
        ("pods -n team", [5, 6, 7, 8, 9]),
        ("pods -A -l pool=b", [8, 9]),
        ("pods -A --field-selector spec.nodeName=n7", [7]),
        ("nodes n7 n9", [7, 9]),
        ("nodes -l pool=b", [8, 9]),
    ],
)
def test_only_the_objects_of_the_shown_nodes_are_downloaded(tmp_path: Path, arguments: str, numbers: list[int]) -> None:
    server = APIServer({"nodes": [], "noderesourcetopologies": [], "pods": []})
    for number in range(60):
        labels = {"pool": "b" if number in (8, 9) else "a"}
        pod = replace(named(f"db{number}", guaranteed("2")), labels=labels)
        worker = Worker(small(), replace(pod, namespace="team") if 5 <= number <= 9 else pod, name=f"n{number}")
        server.objects["nodes"].append(worker.node(labels))
        server.objects["noderesourcetopologies"].append(worker.topology(Heartbeat(time.time(), 60)))
        server.objects["pods"] += [worker.pod(pod.name), agent_pod(worker.name)]
    with user_of(server, tmp_path, packages.kubernetes()) as user:
        shown = output(user, *arguments.split())
    assert len(re.findall(r"\b(?:Pinned|Ready)\b", shown)) == len(numbers)
    sample = ("noderesourcetopologies", "n0")  # its list has the number of nodes
    assert {int(re.sub(r"\D", "", name)) for kind, name in server.sent if (kind, name) != sample} == set(numbers)
