"""Queues on a host, as two features of the loop. `pinfold.parts.teams.rules` decides; this package does the I/O.

| modules | feature |
| --- | --- |
| access, review | gives each decision the accountant's limits, saves the rejections that stand, and checks running pods again |
| reclaim, inhibitors | saves evictions, stops the victims, and keeps their services from starting |

`input_check` serves `pinfold config check` and `pinfold doctor`.
"""
