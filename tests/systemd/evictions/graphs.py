"""Evicts two pins in a random graph of units, and returns what differs from the rules."""

import random

from tests.systemd.evictions import host
from tests.systemd.evictions.host import DAEMON, JOB, systemctl

VICTIMS = ("a.service", "b.service")
RELATIONS = ("Requires", "Requires", "Requisite", "BindsTo", "PartOf", "Wants", "Upholds")
RELATIONS += ("PropagatesStopTo", "StopPropagatedFrom")
BODIES = {
    "daemon": DAEMON,
    "restarting": f"{DAEMON}\nRestart=always",
    "unclean": f"{DAEMON}\nKillSignal=SIGUSR1",  # its stop leaves it failed
    "job": JOB,
    "remaining": f"{JOB}\nRemainAfterExit=yes",
    "target": "",
}
TRIGGERS = {"socket": "ListenStream=/run/%n", "timer": "OnActiveSec=1d", "path": "PathChanged=/run/%n"}
OPTIONS = {"StopWhenUnneeded=yes": 0.15, "RefuseManualStart=yes": 0.06, "RefuseManualStop=yes": 0.04}


def draw_units(draw, seed):
    """Return the kind, the [Unit] lines and the body of each unit."""
    kinds = {name: draw.choice(("daemon", "restarting", "unclean")) for name in VICTIMS}
    for number in range(draw.randint(4, 8)):
        kind = draw.choice(("daemon", *BODIES))
        kinds[f"u{seed}-{number}.{'target' if kind == 'target' else 'service'}"] = kind
    units = {name: (kind, [], BODIES[kind]) for name, kind in kinds.items()}
    order = draw.sample(sorted(kinds), len(kinds))
    for name in order:
        lines = units[name][1]
        if name not in VICTIMS:
            lines += [option for option, chance in OPTIONS.items() if draw.random() < chance]
        if kinds[name] == "target":
            lines.append("DefaultDependencies=no")  # these would add an order
        for _ in range(draw.choice((0, 1) if name in VICTIMS else (1, 1, 2))):
            relation, other = draw.choice(RELATIONS), draw.choice((*VICTIMS, *order))
            is_endless = "job" in (kinds[other], kinds[name]) and relation in ("Upholds", "BindsTo")
            if other != name and not is_endless:
                lines.append(f"{relation}={other}")
                if order.index(other) < order.index(name) and draw.random() < 0.8:
                    lines.append(f"After={other}")
        if kinds[name] != "target" and draw.random() < 0.3:
            suffix = draw.choice(sorted(TRIGGERS))
            trigger = name.replace(".service", f".{suffix}")
            units[trigger] = (suffix, [], TRIGGERS[suffix])
            lines += [f"Requires={trigger}"] * (draw.random() < 0.3)
    return units


def set_up(draw, units):
    """Replace the previous graph, start all units and stop some again. Return their states."""
    for path in [*host.UNITS.glob("u[0-9]*"), *host.UNITS.glob("[ab].*")]:
        if path.is_file():
            path.unlink()
    for name, (_, lines, body) in units.items():
        host.write_unit(name, "\n".join(lines), body)
    systemctl("daemon-reload")
    systemctl("stop", "u[0-9]*", "a.*", "b.*")
    systemctl("reset-failed")
    host.CLIENTS.systemd.start_together("graph.service", "Start the graph", list(units), ())
    host.wait_for_systemd(units)
    systemctl("stop", *draw.sample(sorted(units.keys() - VICTIMS), draw.choice((1, 2))))
    host.wait_for_systemd(units)
    systemctl("reset-failed")
    return host.wait_for_systemd(units)


def has_unneeded_unit(units, states):
    active = {name: lines for name, (_, lines, _) in units.items() if states[name] == "active"}
    relations = ("Requires=", "Requisite=", "BindsTo=", "Wants=", "Upholds=")
    needed = {line.partition("=")[2] for lines in active.values() for line in lines if line.startswith(relations)}
    return any("StopWhenUnneeded=yes" in lines and name not in needed for name, lines in active.items())


def check_graph(seed):
    """Return the faults, and the number of units that an eviction has stopped."""
    draw = random.Random(seed)
    units = draw_units(draw, seed)
    before = set_up(draw, units)
    runs = host.count_runs(units)
    faults, stopped = [], set()
    if has_unneeded_unit(units, before):  # systemd has overlooked it, and would not let it start again
        return {"faults": [], "stopped": 0, "graph": {}}
    requested = {"first": 0, "second": 0}
    steps = [draw.choice(sorted(requested)) for _ in range(draw.randint(1, 4))]
    while steps or any(requested.values()):
        name = steps.pop() if steps else next(name for name, cpu in requested.items() if cpu)
        requested[name] = 4 - requested[name]
        host.request(name, requested[name])
        states = host.settle(units)
        waiting = [eviction for eviction in host.status()["evictions"] if eviction["phase"] == "waiting"]
        saved = {unit["name"] for eviction in waiting for unit in eviction["units"]}
        down = {name for name in units if before[name] == "active" and states[name] != "active"}
        stopped |= down
        faults += [f"{name} has stopped, but is not saved" for name in down - saved]
        for eviction in waiting:
            service = f"{eviction['pod'].partition('/')[2]}.service"
            if states[service] == "active":
                faults.append(f"{service} runs while it is evicted")
    after = host.settle(units)
    faults += [f"{name} was {before[name]}, and is {after[name]}" for name in units if before[name] != after[name]]
    # A job that another unit pulls in as a requirement runs at each start of that unit.
    lines = [line for _, unit_lines, _ in units.values() for line in unit_lines]
    for name, count in host.count_runs(units).items():
        is_required = f"Requires={name}" in lines or {f"Wants={name}", f"After={name}"} <= set(lines)
        if units[name][0] == "job" and count != runs[name] and not is_required:
            faults.append(f"{name} has run again")
    graph = {name: f"{kind} {before[name]}: {' '.join(lines)}" for name, (kind, lines, _) in units.items()}
    return {"faults": faults, "stopped": len(stopped), "graph": graph if faults else {}}


def check_graphs(seeds):
    for name in VICTIMS:
        host.write_unit(name, "", DAEMON)
        assert "exclusive CPUs" in (said := host.pin(name, 4)), said
    return {seed: check_graph(seed) for seed in seeds}
