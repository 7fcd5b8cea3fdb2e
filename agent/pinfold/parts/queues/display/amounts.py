"""How the queue table and the queue page show amounts: rounded memory, CPUs, and the scale of a bar."""

from pinfold.model.text.byte_sizes import format_bytes
from pinfold.parts.queues.rules.quantities import format_amount
from pinfold.parts.queues.values import UNLIMITED, QueueShare, ResourceName, ResourceQuantities


def format_rounded(resource: ResourceName, amount: float, *, cpu_unit: str = "CPU", gpu_unit: str = "GPU") -> str:
    """Format an amount like `format_amount`, but with memory rounded, and in CPUs: "23.4 GiB", "4 CPUs"."""
    if resource is ResourceName.MEMORY and amount != UNLIMITED:
        return format_bytes(round(amount))
    return format_amount(resource, amount, cpu_unit=cpu_unit, gpu_unit=gpu_unit)


def find_bar_scale(share: QueueShare, resource_index: int, total: ResourceQuantities, reserved: float = 0.0) -> float:
    """Return the amount that a full bar stands for: the queue's limit, or the total capacity if it has none.

    The scale grows to include an allocation, a quota or a fair share beyond that amount.
    """
    limit = share.queue.limit[resource_index]
    return max(
        total[resource_index] if limit == UNLIMITED else limit,
        share.allocated[resource_index] + reserved,
        share.fair_share[resource_index],
        share.queue.deserved[resource_index],
    )
