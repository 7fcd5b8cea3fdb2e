"""The device plugin that advertises CPU tokens to the kubelet, so that the kubelet chooses devices near free CPUs.

The kubelet waits for a plugin without a timeout, and rejects pods while there is none. So the plugin is a small process of its
own (process.py), which outlives the agent. The agent registers itself only while no such process runs (in_agent.py).

Both use server.py, registration.py and the files of directory.py. The process may use 45 MiB, so these modules import neither
the configuration nor the model of pods.

Start in feature.py for the agent's side, and in process.py for the plugin's.

| to change | edit |
| --- | --- |
| which tokens are advertised, and which are healthy | `decide_tokens` in reconcile/tokens/cpu_tokens.py |
| the prediction of the kubelet's choice of devices | reconcile/tokens/device_choice.py |
| when the process takes the agent's list as outdated | follower.py |
| the list that then replaces it | fallback.py |
| how one server replaces another at the kubelet | registration.py |
| what a stopping agent does about its tokens | token_withdrawal.py |
| the checks of `pinfold doctor` | tools/doctor/tokens.py |
"""
