"""A signal is handled immediately even if it does not interrupt the main thread."""

import signal
import subprocess
import sys

PROGRAM = """
import signal, threading, time
from pinfold.support.process.signals import handle_signals
came = threading.Event()
handle_signals({signal.SIGTERM: came.set})
taker = threading.Thread(target=lambda: time.sleep(60), daemon=True)
taker.start()  # takes the signal: the main thread's wait is not interrupted
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
print(flush=True)
print(came.wait(50), flush=True)
"""


def test_signal_is_handled_without_waking_the_main_thread():
    process = subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True)
    assert process.stdout
    process.stdout.readline()
    process.send_signal(signal.SIGTERM)
    assert process.communicate(timeout=40)[0] == "True\n"
