"""The process itself: its threads (`worker`, `bounded_calls`), its memory (`gc_freeze`, `interning`), and the pod that it
runs in (`own_pod`, `own_weight`).

This file imports nothing, because `own_weight` runs before all other imports.
"""
