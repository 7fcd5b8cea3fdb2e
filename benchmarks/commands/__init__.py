"""Every command and interface, beside the previous release. Start in bench_commands.py."""
