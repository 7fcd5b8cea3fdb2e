"""Real programs go through the same steps with and without pinfold, and only their clients judge the result.

`catalog.py` has the programs, `root.py` installs them, and `history.py` has the steps and the verdict. The tests are
`tests/e2e/test_programs.py` for cgroup v1, and `tests/node_vm/inside_programs.py` for cgroup v2.
"""
