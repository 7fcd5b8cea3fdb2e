"""Host isolation: keeps system services, IRQs and kernel workqueues off exclusive CPUs.

The running agent saves the host's original settings, takes the CPUs that are exclusive now out of them, and restores them
later. `pinfold host-services` instead confines the services once, with the drop-ins of service_drop_ins.py.

Start in isolator.py, which makes one pass: read, save the original values, write, verify. The decisions are in rules/,
and the thread that runs the passes is in daemon/enforce/host_isolation.py.

| to change | edit |
| --- | --- |
| which exclusive CPUs the host must leave, and when | rules/isolated_pins.py |
| which CPUs a service, an IRQ or a workqueue gets | rules/cpus.py |
| which kernel files are read and written | settings.py |
| how the CPU settings of the host's units are read | unit_settings.py; daemon/pins/confined_units.py reports conflicts |
| what irqbalance is told | irqbalance.py |
| the files with the original values and the conflicts | host_record.py, conflicts_file.py |
| the pass before the services start in a boot | tools/installation/boot.py |

To give one service exclusive CPUs is the job of `pinfold pin`, in pins/.
"""
