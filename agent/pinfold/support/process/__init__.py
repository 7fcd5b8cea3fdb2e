"""The process itself: its threads (`worker`, `bounded_calls`), its memory (`gc_freeze`, `interning`), its signals
(`interruptions`), the pod that it runs in (`own_pod`, `own_weight`), and the user of a local server that it connects
to (`port_owner`).

This file imports nothing, because `own_weight` runs before all other imports.
"""
