"""The unpinned services of a host, each with a twin under plain `AllowedCPUs=`.

Standard library only: the virtual machines import this too.
"""

import re
from pathlib import Path

from tests.programs.catalog import Program, expect_line

UNITS = Path("/etc/systemd/system")
TWIN_SLICE = "kubepods.slice"  # host isolation never touches it
# It requests the CPUs that it finds in a second thread and in its first one, as MKL, hwloc and .NET do.
FINDER = """\
import os, socket, sys, threading
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
def serve():
    os.sched_setaffinity(0, os.sched_getaffinity(0))
    while True:
        with server.accept()[0] as connection:
            connection.recv(10)
            connection.sendall(b"ok\\n")
os.sched_setaffinity(0, os.sched_getaffinity(0))
threading.Thread(target=serve).start()
"""
LISTENER = "\nfrontend test\n  bind 127.0.0.1:{port}\n  http-request return status 200\n"
_ASK = expect_line(b"GET / HTTP/1.0\r\n\r\n", (b"HTTP/1.1 200", b"HTTP/1.0 200", b"ok"))
# HAProxy and nginx have Debian's units.
NEIGHBORS = (
    Program("haproxy", "", 8090, _ASK),
    Program("nginx", "", 80, _ASK),
    Program("finder", "/usr/bin/python3 -S /opt/finder.py 8092", 8092, _ASK),
)
TWINS = (
    Program("plain-haproxy", "/usr/sbin/haproxy -Ws -f /etc/haproxy/plain.cfg", 8190, _ASK),
    Program("plain-nginx", '/usr/sbin/nginx -g "daemon off;" -c /etc/nginx/plain.conf', 8191, _ASK),
    Program("plain-finder", "/usr/bin/python3 -S /opt/finder.py 8192", 8192, _ASK),
)


def write_unit(name: str, lines: str) -> None:
    (UNITS / f"{name}.service").write_text(f"[Service]\n{lines}\n[Install]\nWantedBy=multi-user.target\n")


def install_neighbors() -> None:
    """Add a listener to Debian's configurations, and write the other units."""
    Path("/opt/finder.py").write_text(FINDER)
    haproxy, nginx = Path("/etc/haproxy/haproxy.cfg"), Path("/etc/nginx/nginx.conf")
    stock = haproxy.read_text()
    haproxy.write_text(stock + LISTENER.format(port=8090))
    haproxy.with_name("plain.cfg").write_text(re.sub(r".*stats socket.*", "", stock) + LISTENER.format(port=8190))
    stock = nginx.read_text()
    if "worker_cpu_affinity auto" not in stock:  # as in Debian 13
        stock = f"worker_cpu_affinity auto;\n{stock}"
    nginx.write_text(stock)
    twin = stock.replace("include /etc/nginx/sites-enabled/*;", "server { listen 127.0.0.1:8191; return 200; }")
    nginx.with_name("plain.conf").write_text(twin.replace("nginx.pid", "plain-nginx.pid"))
    write_unit("finder", f"ExecStart={NEIGHBORS[-1].command}")
    for twin_program in TWINS:
        write_unit(twin_program.name, f"Slice={TWIN_SLICE}\nExecStart={twin_program.command}")
