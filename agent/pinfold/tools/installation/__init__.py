"""Sets up pinfold on a host, and removes it again. The Debian package and `pinfold uninstall` use this package.

    removal        the steps of `pinfold uninstall`, in order; start here
    pins           the files, slices and cgroups of `pinfold pin`, `pinfold exec` and `pinfold host-services`
    guards         the files that keep `systemctl stop 'pinfold*'` from stopping workloads
    controllers    the cgroup controllers that would stay enabled after a removal
    environment    an installation in a virtual environment, made by the offline bundle or by hand
    affinities     keeps the CPU affinities of other programs meanwhile
    settings       the configuration, also if it is invalid
    package        what the Debian package does after it is unpacked
    first_config   the configuration of a new installation
    host           the host's files, systemd and running agents, and the type of a step

No step stops a unit other than pinfold's own.
"""
