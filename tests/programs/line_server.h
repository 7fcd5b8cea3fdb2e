/* What the servers in this directory share.
 *
 * A server listens on 127.0.0.1:PORT, and prints its port once it is ready. With 0, the kernel chooses the port.
 * A request is one line with the milliseconds for which the work lasts. Any other text means 0.
 * The reply is one line with a word for each thread that did the work: the CPUs that it may use at the end, such as "0,1 1".
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int listen_on_loopback(const char *port)
{
    struct sockaddr_in address = {AF_INET, htons(atoi(port)), {htonl(INADDR_LOOPBACK)}, {0}};
    socklen_t size = sizeof address;
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;

    signal(SIGPIPE, SIG_IGN);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(listener, (struct sockaddr *)&address, size) || listen(listener, 64))
        err(1, "cannot listen on port %s", port);
    getsockname(listener, (struct sockaddr *)&address, &size);
    printf("%d\n", ntohs(address.sin_port));
    fflush(stdout);
    return listener;
}

/* Return the milliseconds of a request. */
static int read_request(int client)
{
    char line[64] = "", next;
    size_t length = 0;

    while (read(client, &next, 1) == 1 && next != '\n')
        if (length < sizeof line - 1)
            line[length++] = next;
    return abs(atoi(line));
}

static void print_cpus(FILE *reply, const cpu_set_t *cpus, int is_first)
{
    const char *separator = is_first ? "" : " ";

    for (int cpu = 0; cpu < CPU_SETSIZE; cpu++) {
        if (CPU_ISSET(cpu, cpus)) {
            fprintf(reply, "%s%d", separator, cpu);
            separator = ",";
        }
    }
}
