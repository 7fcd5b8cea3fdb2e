"""Host isolation: keeps system services, IRQs and kernel workqueues off exclusive CPUs."""
