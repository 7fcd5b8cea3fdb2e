"""Twin tests run the same work with the static kubelet and with pinfold, and compare everything that either leaves behind.
The host's twin test compares ordinary services with and without pinfold.

The VM's guest imports this package too, so it uses only the standard library.
"""
