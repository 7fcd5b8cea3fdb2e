"""The name of the device plugin's resource. It has its own module, because the plugin process imports no other model."""

CPU_TOKENS = "pinfold.dev/exclusive-cpus"
