"""The agent's side of `pinfold pin` and `pinfold exec`, whose own code is in pins/. Start in host_workloads.py."""
