"""The pods and queues of `pinfold demo`. They are included in the wheel."""
