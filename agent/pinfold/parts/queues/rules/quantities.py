"""Arithmetic and comparison of queue amounts in float64, exactly as KAI-Scheduler does it. -1 is "unlimited".

Source: KAI-Scheduler plugins/proportion/resource_share.
"""

from collections.abc import Iterable

from pinfold.model.quantity import Quantity
from pinfold.model.text.byte_sizes import format_exact_bytes
from pinfold.parts.queues.values import RESOURCES, UNLIMITED, QueueShare, ResourceName, ResourceQuantities

_BINARY = (("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20))
_DECIMAL = (("GB", 10**9), ("MB", 10**6))


def parse_total(text: str) -> ResourceQuantities:
    """Parse Kubernetes quantities such as `cpu=64,memory=512Gi,gpu=8` into the scheduler's units.

    Raises ValueError or QuantityError if the text is invalid.
    """
    amounts: dict[str, float] = {}
    for part in text.split(","):
        name, equals, amount = part.strip().partition("=")
        if not equals or name not in [resource.value for resource in RESOURCES]:
            raise ValueError(f"{part!r} is not cpu=AMOUNT, memory=AMOUNT or gpu=AMOUNT")
        amounts[name] = float(Quantity.parse(amount).number)
    return ResourceQuantities(amounts.get("cpu", 0.0) * 1000, amounts.get("memory", 0.0), amounts.get("gpu", 0.0))


def plus(a: ResourceQuantities, b: ResourceQuantities) -> ResourceQuantities:
    """Return a + b for each resource."""
    return ResourceQuantities(a[0] + b[0], a[1] + b[1], a[2] + b[2])


def summed(amounts: Iterable[ResourceQuantities]) -> ResourceQuantities:
    """Return the sum of the amounts, added in the given order because float addition is not associative."""
    cpu = memory = gpu = 0.0
    for each in amounts:
        cpu, memory, gpu = cpu + each[0], memory + each[1], gpu + each[2]
    return ResourceQuantities(cpu, memory, gpu)


def minus(a: ResourceQuantities, b: ResourceQuantities) -> ResourceQuantities:
    """Return a - b for each resource."""
    return ResourceQuantities(a[0] - b[0], a[1] - b[1], a[2] - b[2])


def exceeds(amount: float, bound: float, tolerance: float) -> bool:
    """Return whether `amount` is larger than `bound`. -1 (unlimited) is larger than every number and equal to itself.

    As in KAI-Scheduler, an amount that becomes -1 through subtraction is also treated as unlimited.
    """
    if bound == UNLIMITED:
        return False
    if amount == UNLIMITED:
        return True
    return amount > bound and amount - bound > tolerance


def first_excess(
    amounts: ResourceQuantities, bounds: ResourceQuantities, tolerance: float
) -> tuple[ResourceName, float, float] | None:
    """Return the first resource that exceeds its bound, with the amount and the bound, or None if all fit."""
    for name, amount, bound in zip(RESOURCES, amounts, bounds, strict=True):
        if exceeds(amount, bound, tolerance):
            return name, amount, bound
    return None


def fits(amounts: ResourceQuantities, bounds: ResourceQuantities, tolerance: float) -> bool:
    """Return whether every amount fits its bound. All three resources are checked, even if the job does not request them."""
    return not (
        exceeds(amounts[0], bounds[0], tolerance)
        or exceeds(amounts[1], bounds[1], tolerance)
        or exceeds(amounts[2], bounds[2], tolerance)
    )


def requestable(request: float, limit: float) -> float:
    """Return the request, capped at the limit."""
    return request if limit == UNLIMITED or request < limit else limit


def allocatable(deserved: float, limit: float, fair_share: float) -> float:
    """Return a queue's allocatable share of one resource: the larger of its fair share and its quota, capped at its limit."""
    if deserved == UNLIMITED:
        return limit
    share = deserved if deserved > fair_share else fair_share
    return share if limit == UNLIMITED or share < limit else limit


def allocatable_share(share: QueueShare) -> ResourceQuantities:
    """Return a queue's allocatable share of each resource: the larger of its fair share and its quota, capped at its limit."""
    return ResourceQuantities(*map(allocatable, share.queue.deserved, share.queue.limit, share.fair_share, strict=True))


def over_fair_share(share: QueueShare) -> bool:
    """Return whether a queue's allocation exceeds its fair share in every resource.

    A fair share of -1 is compared as an ordinary number, and does not mean unlimited here.
    """
    fair, held = share.fair_share, share.allocated
    return fair[0] < held[0] and fair[1] < held[1] and fair[2] < held[2]


def format_amount(resource: ResourceName, amount: float, *, cpu_unit: str = "core", gpu_unit: str = "GPU") -> str:
    """Format an amount exactly, as in "1 core", "2.5 cores", "1536 Mi" or "unlimited" for -1.

    Raw bytes are followed by their rounded form. Nothing else is rounded ("0.30000000000000004 GPUs"),
    so that an amount that exceeds a bound never looks equal to it.

    cpu_unit, gpu_unit: the singular noun that follows the number; "" for none.
    """
    if amount == UNLIMITED:
        return "unlimited"
    whole = int(amount) if amount == int(amount) else None
    if resource is ResourceName.CPU:
        if whole is None or whole % 10:
            return f"{amount if whole is None else whole}m"
        return _append_unit(_format_thousandths(whole), cpu_unit)
    if resource is ResourceName.GPU:
        return _append_unit(str(amount if whole is None else whole), gpu_unit)
    if whole is None:
        return f"{amount!r} bytes"
    for unit, size in _BINARY + _DECIMAL:
        if whole and whole % size == 0:
            return f"{whole // size} {unit}"
    return format_exact_bytes(whole)


def format_together(resource: ResourceName, amounts: Iterable[float]) -> list[str]:
    """Format several amounts of one resource for a message, using the same unit for all memory amounts."""
    found = list(amounts)
    if resource is not ResourceName.MEMORY or any(each != int(each) or each < 0 for each in found):
        return [format_amount(resource, each) for each in found]
    whole = [int(each) for each in found]
    for unit, size in _BINARY:
        if any(whole) and all(each % size == 0 for each in whole):
            return [f"{each // size} {unit}" for each in whole]
    return [f"{each // 10**9}{f'.{each % 10**9:09}'.rstrip('0') if each % 10**9 else ''} GB" for each in whole]


def _append_unit(number: str, unit: str) -> str:
    if not unit:
        return number
    return f"{number} {unit}" if number == "1" else f"{number} {unit}s"


def _format_thousandths(number: int) -> str:
    """Format a number of thousandths as an exact decimal. Formatting it as a float would keep only six digits."""
    whole, rest = divmod(abs(number), 1000)
    return f"{'-' if number < 0 else ''}{whole}{f'.{rest:03}'.rstrip('0') if rest else ''}"
