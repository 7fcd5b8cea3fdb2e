"""The sample machine, and the pods and queues of `pinfold demo`. They are included in the wheel."""
