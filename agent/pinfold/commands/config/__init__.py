"""`pinfold config`. command.py has `check`, `show` and `kubelet`, and reload.py has `reload`."""
