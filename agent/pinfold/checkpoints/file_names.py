"""The names of the files in the state directory. A new file needs an entry in `PATTERNS`."""

STATE = "pinfold_state"
PREVIOUS_STATE = f"{STATE}.previous"
PID = f"{STATE}.pid"
RECOVERY = f"{STATE}.recovery"
LAST_FAILURE = f"{STATE}.failure"
MODE = "mode"
HOST_ISOLATION = "host_isolation"  # only until it has moved to /run
CPU_CONFLICTS = "cpu_conflicts"
LATE_STARTS = "late_starts"
MEMORY_HOLDS = "memory_holds"
REPORT_EPOCH = "report_epoch"
KUBELET_VERSION = "kubelet_version"
WORKLOAD_PARTITIONS = "workload_partitions"
EVICTIONS = "evictions"
DAMAGED_EVICTIONS = f"{EVICTIONS}.damaged"
EVICTION_HISTORY = "eviction_history"
QUEUE_REJECTIONS = "queue_rejections"
DAMAGED_QUEUE_REJECTIONS = f"{QUEUE_REJECTIONS}.damaged"
INHIBITORS = "evicted"  # a directory
INHIBITOR_ANCHOR = "installed_program"  # see `pinfold.pins.inhibitor_links`
FORMER_INHIBITOR_ANCHOR = f".{STATE}.new"  # stored links may still lead through this name
NEXT_LINK = ".link.next"
NEXT_STATE = f".{STATE}.next"
DECISIONS = "decisions.jsonl"
PREVIOUS_DECISIONS = "decisions.previous.jsonl"
HANDED_BACK = "handed-back"
KUBELET_BACKUPS = "kubelet-files"  # a directory

# Glob patterns for all of them. The store adds temporary files and damaged copies to the state.
PATTERNS = (
    *(f"{STATE}*", NEXT_STATE, MODE, HOST_ISOLATION, LATE_STARTS, REPORT_EPOCH, HANDED_BACK),
    *(DECISIONS, PREVIOUS_DECISIONS, EVICTIONS, DAMAGED_EVICTIONS, INHIBITORS, INHIBITOR_ANCHOR),
    *(QUEUE_REJECTIONS, DAMAGED_QUEUE_REJECTIONS, KUBELET_BACKUPS, KUBELET_VERSION, MEMORY_HOLDS),
    *(WORKLOAD_PARTITIONS, EVICTION_HISTORY, FORMER_INHIBITOR_ANCHOR, NEXT_LINK, CPU_CONFLICTS),
)
