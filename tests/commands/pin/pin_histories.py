"""Generated histories of a host with pins. After each step, the output of `pin`, `status` and the cgroups must agree.

The steps are `pin`, `unpin`, changes of the CPU and memory policies, and restarts and stops of the workloads and the agent.
In the end, the administrator runs the commands that `status` advises, until every pin has what it asks for.
"""

import random
import re
import shlex
from collections import Counter
from contextlib import ExitStack

from pinfold.commands.status import format_node_status
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.model.text.byte_sizes import format_bytes
from tests.commands.pinned_host import Host
from tests.harness.service_node import PID, ROOT
from tests.policies import nodes

NAMES = ("db", "shop", "cache")  # a service and two containers
MACHINE = nodes.machine({0: "0-3", 1: "4-7"}, {node: {"memory": 1536 << 20} for node in (0, 1)})
RESERVED = {node: {"memory": 256 << 20} for node in (0, 1)}
ALL_NODES = CPUSet.parse("0-1")
VALUES = {
    "cpu": ("1", "1", "2", "2", "3", "500m"),
    "memory": ("256Mi", "256Mi", "512Mi", "1Gi", "1Gi", "2Gi"),
    "prefer": ("", "numa-node=0", "numa-node=1"),
}
ODDS = {"cpu": 0.5, "memory": 0.6, "prefer": 0.15}


class History:
    """A host whose administrator checks the result of every command."""

    def __init__(self, host: Host, cpu_policy="static", memory_policy="None", options=None):
        self.host = host
        self.policies = {"cpu_policy": cpu_policy, "memory_policy": memory_policy, "options": options}
        self.wanted = {}  # the options of the accepted commands, by name
        self.running = set()  # the names of the workloads that have a process
        self.counts = Counter()
        self._agent = ExitStack()

    def __enter__(self):
        self.restart_agent()
        return self

    def __exit__(self, *error):
        self._agent.close()

    # --- the steps ---

    def restart_agent(self, **policies):
        self._agent.close()
        self.policies |= policies
        managers = nodes.managers(MACHINE, reserved_memory=RESERVED, topology_policy="best-effort", **self.policies)
        self.host.state_manager = self._agent.enter_context(self.host.agent(managers=managers))

    def restart(self, name):
        if name == "db":
            self.host.restart()
        elif name in self.wanted:
            scope = ROOT / self.host.group(name).name / "libpod-1.scope"
            self.stop(name)
            self.host.hierarchy.create(scope)
            self.host.kernel.run(scope, PID + NAMES.index(name))
        else:
            return self.stop(name)
        self.running.add(name)
        return self.host.look()

    def stop(self, name):
        if name == "db":
            self.host.stop()
        elif name in self.running:
            self.host.kernel.end(PID + NAMES.index(name))
            self.host.hierarchy.remove(ROOT / self.host.group(name).name / "libpod-1.scope")
        self.running.discard(name)
        self.host.look()

    def unpin(self, name):
        confined = self.list_confined()
        self.host.unpin(name, container=name != "db")
        del self.wanted[name]
        assert confined - {name} <= self.list_confined(), "unpin has unpinned the memory of another pin"

    def pin(self, name, **options):
        """Return the output, or None if the command has failed."""
        before, confined = self.observe(), self.list_confined()
        try:
            lines = self.host.pin(name, **options)
        except AgentError as error:
            hint = error.hint
            print("  rejected:", error, "|", hint)
            self.counts["rejected"] += 1
            assert self.observe() == before, "a failed command has changed something"
            assert hint
            assert not re.search("recreate|pinfold explain", hint), "the hint is of no use for a pin"
            return None
        print(*(f"  {line}" for line in lines), sep="\n")
        self.counts["accepted"] += 1
        self.wanted[name] = self.wanted.get(name, {}) | options
        self._check_request(name, options)
        warnings = [line for line in lines if line.startswith("Warning:") and "all NUMA nodes" in line]
        for other in confined - self.list_confined() - {name}:
            self.counts["unpinned another"] += 1
            assert any(f"default/{other}" in line.partition(" may use")[0] for line in warnings), "silently unpinned"
        self._check_output(name, lines)
        return lines

    def follow(self, command):
        """Run a command line of `pinfold` and `systemctl`, which must succeed."""
        print("advised:", command)
        self.counts["advice"] += 1
        for part in command.split(" && "):
            _, verb, name, *options = (word for word in shlex.split(part) if word != "--container")
            name = name.removesuffix(".service")
            if verb == "pin":
                given = {option[2:]: value for option, value in zip(options[::2], options[1::2], strict=True)}
                assert self.pin(name, **given), "the advised command has failed"
            elif verb == "unpin":
                self.unpin(name)
                if name != "db":  # the advice says so in words
                    self.stop(name)
            elif verb == "restart" or name in self.running:
                self.restart(name)

    # --- the checks ---

    def read(self, name, file):
        return CPUSet.parse(self.host.kernel.read(self.host.group(name) / f"{file}.effective"))

    def list_confined(self):
        return {name for name in self.wanted if self.read(name, "cpuset.mems") != ALL_NODES}

    def observe(self):
        state = self.host.state_manager.state
        kernel = {
            name: (self.read(name, "cpuset.cpus"), self.read(name, "cpuset.mems"), self.host.read_limit(name))
            for name in self.wanted
        }
        pods = {uid: (record.pod, record.resize.desired) for uid, record in state.pods.items()}
        return self.host.files(), state.grants, pods, kernel, sorted(self.host.state_manager.rejected)

    def fetch_pods(self):
        return {pod["name"]: pod for pod in self.host.host.agent.fetch_status()["pods"]}

    def format_status(self):
        return "\n".join(format_node_status(self.host.host.agent.fetch_status()))

    def _check_request(self, name, options):
        (container,) = self.fetch_pods()[name]["containers"]
        if "memory" in options and self.policies["memory_policy"] == "Static":
            allocated = sum(block["size"] for block in container["memory"])
            assert allocated == Quantity.parse(options["memory"]).value(), "--memory is not allocated"
        if options.get("cpu", "").isdigit() and self.policies["cpu_policy"] == "static":
            assert container["isolation"] == "container", "--cpu is not exclusive"
            assert len(self.read(name, "cpuset.cpus")) == int(options["cpu"])

    def _check_output(self, name, lines):
        cpus = re.search(r"CPUs? (\S+) \(pod", lines[0])[1]
        assert CPUSet.parse(cpus) == self.read(name, "cpuset.cpus"), "the output has other CPUs"
        if self.wanted[name]["cpu"].isdigit() and "shared" in lines[0]:
            assert any(line.startswith("No exclusive CPUs: ") for line in lines), "shared CPUs without a reason"
        memory = next((line for line in lines if line.startswith("Memory: ")), "")
        limit = self.host.read_limit(name)
        assert (f"limit {format_bytes(limit)}," if limit else "no limit") in memory, "the output lacks the limit"
        pinned = re.search(r"pinned to NUMA nodes? (\S+)", memory)
        assert pinned or "not pinned" in memory
        assert (CPUSet.parse(pinned[1]) if pinned else ALL_NODES) == self.read(name, "cpuset.mems")
        if "not pinned yet" in memory:
            assert any(line.startswith("Warning:") and f"default/{name}" in line for line in lines)

    def check_status(self):
        text, pods = self.format_status(), self.fetch_pods()
        assert "recreate" not in text, "a pin is told to recreate its pod"
        for name, wanted in self.wanted.items():
            (container,) = pods[name]["containers"]
            assert CPUSet.parse(container["cpus"]) == self.read(name, "cpuset.cpus")
            assert self.host.read_limit(name) == (
                Quantity.parse(wanted["memory"]).value() if "memory" in wanted else None
            )
            allocated = CPUSet.of(node for block in container["memory"] for node in block["numa"])
            if self.read(name, "cpuset.mems") != (allocated or ALL_NODES):
                assert self.read(name, "cpuset.mems") == ALL_NODES
                assert pods[name]["degraded"], "status shows memory that is not pinned"
            row = re.search(rf"(?m)^default/{name} +main .*", text)[0]
            assert ("stopped" in row) == (name not in self.running), "status is wrong about a stop"

    def follow_all_advice(self):
        """Run the first command that `status` advises, until it advises none. The pins must then be whole."""
        for _ in range(4 * len(NAMES)):
            for name in self.running - self.wanted.keys():
                self.stop(name)
            text = re.sub(r"for exclusive CPUs, .*", "", self.format_status())  # a fraction is no fault
            if (found := re.search(r"run `((?:pinfold (?:un)?pin|systemctl) [^`]*)`", text)) is None:
                break
            self.follow(found[1])
            self.check_status()
        else:
            raise AssertionError("the advice does not end")
        for name, pod in self.fetch_pods().items():
            (container,) = pod["containers"]
            allocated = CPUSet.of(node for block in container["memory"] for node in block["numa"])
            assert self.read(name, "cpuset.mems") == (allocated or ALL_NODES), "memory stays unpinned"
            assert allocated or "memory" not in self.wanted[name], "memory stays unpinned"
            assert (container["isolation"] == "container") == self.wanted[name]["cpu"].isdigit(), "CPUs stay shared"


def run_history(host: Host, seed: int, length: int) -> Counter[str]:
    """Run a history, and return how often each kind of event has happened."""
    draw = random.Random(seed)
    with History(host, cpu_policy=draw.choice(("static", "static", "none"))) as history:
        for _ in range(length):
            name = draw.choice(NAMES)
            (step,) = draw.choices(("pin", "unpin", "restart", "stop", "policy", "agent"), (10, 1, 4, 2, 3, 1))
            print(step, name)
            if step == "pin":
                options = {key: draw.choice(values) for key, values in VALUES.items() if draw.random() < ODDS[key]}
                if name not in history.wanted:
                    options.setdefault("cpu", "1")
                elif "memory" in history.wanted[name] and draw.random() < 0.3:
                    options["memory"] = history.wanted[name]["memory"]
                print(" ", options)
                history.pin(name, **options)
            elif step == "policy":
                cpu_policy, memory_policy = (
                    draw.choices(("static", "none"), (6, 1))[0],
                    draw.choice(("Static",) * 2 + ("None",)),
                )
                print(" ", cpu_policy, memory_policy)
                history.restart_agent(cpu_policy=cpu_policy, memory_policy=memory_policy)
            elif step == "agent":
                history.restart_agent()
            elif step != "unpin" or name in history.wanted:
                getattr(history, step)(name)
            history.check_status()
        history.restart_agent(cpu_policy="static", memory_policy="Static")
        history.follow_all_advice()
    return history.counts
