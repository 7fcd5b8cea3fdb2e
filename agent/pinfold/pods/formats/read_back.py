"""Compares requests and limits with the rounded values that the kubelet reads back from cgroups.

For example, a request of 1 CPU is read back as 975m on cgroup v2.
Source: kubelet kubelet_pods.go (convertToAPIPodLevelResourcesStatus), kubernetes/kubernetes#137628.
"""

from pinfold.model.cgroup_settings import MAX_SHARES, MIN_SHARES, quota_of, shares_of, weight_of
from pinfold.model.pod import CPU, MEMORY
from pinfold.model.quantity import Quantity

_PAGE_BYTES = (1, 4 << 10, 16 << 10, 64 << 10)  # unrounded, and the base page sizes of Linux


def request_matches_after_rounding(resource: str, configured: Quantity, reported: Quantity) -> bool:
    """Return whether the reported request equals the configured one, allowing for `cpu.shares` and `cpu.weight` rounding."""
    if resource != CPU or configured == reported:
        return configured.value() == reported.value()
    shares = shares_of(configured.milli_value())
    from_weight = (weight_of(shares) - 1) * (MAX_SHARES - MIN_SHARES) // 9999 + MIN_SHARES
    return any(abs(reported.milli_value() * 1024 - each * 1000) < 1024 for each in (shares, from_weight))


def limit_matches_after_rounding(resource: str, configured: Quantity, reported: Quantity) -> bool:
    """Return whether the reported limit equals the configured one, allowing for the minimum CFS quota and page rounding."""
    if resource == CPU:
        return quota_of(configured.milli_value()) == quota_of(reported.milli_value())
    if resource == MEMORY:
        return any(reported.value() == configured.value() // page * page for page in _PAGE_BYTES)
    return configured == reported
