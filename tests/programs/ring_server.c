/* Answers one request at a time, with io_uring operations that each block a kernel worker. See line_server.h.
 *
 * A new worker gets the CPUs that the cpuset had at the start, whatever it has now. An idle worker ends after 5 seconds.
 * With `sqpoll`, the ring also has a polling thread, which starts with all CPUs of the machine. The reply includes that thread.
 *
 *     gcc -O2 -o ring_server ring_server.c -l:liburing.a
 */
#include "line_server.h"

#include <dirent.h>
#include <errno.h>
#include <liburing.h>
#include <string.h>

#define WORKERS 4
#define MAX_THREADS 64

static struct io_uring ring;
static int sources[WORKERS][2], sinks[WORKERS][2];

/* List the threads whose names begin with the prefix, and return their number. */
static int list_threads(const char *prefix, pid_t threads[MAX_THREADS])
{
    DIR *directory = opendir("/proc/self/task");
    int count = 0;

    if (!directory)
        err(1, "/proc/self/task");
    for (struct dirent *entry; count < MAX_THREADS && (entry = readdir(directory));) {
        char path[300], name[32];

        snprintf(path, sizeof path, "/proc/self/task/%s/comm", entry->d_name);
        FILE *file = fopen(path, "r");
        if (!file)
            continue;
        if (fgets(name, sizeof name, file) && !strncmp(name, prefix, strlen(prefix)))
            threads[count++] = atoi(entry->d_name);
        fclose(file);
    }
    closedir(directory);
    return count;
}

/* A splice from an empty pipe always runs in a worker, and blocks it. */
static void start_work(int workers)
{
    pid_t threads[MAX_THREADS];

    for (int index = 0; index < workers; index++)
        io_uring_prep_splice(io_uring_get_sqe(&ring), sources[index][0], -1, sinks[index][1], -1, 1, 0);
    if (io_uring_submit(&ring) < 0)
        errx(1, "cannot submit");
    while (list_threads("iou-wrk", threads) < workers)
        usleep(1000);
}

static void finish_work(int workers)
{
    char byte = 0;

    for (int index = 0; index < workers; index++)
        if (write(sources[index][1], &byte, 1) != 1)
            err(1, "write");
    for (int index = 0; index < workers; index++) {
        struct io_uring_cqe *completion;
        int error;

        while ((error = io_uring_wait_cqe(&ring, &completion)) == -EINTR)
            ;
        if (error || completion->res != 1 || read(sinks[index][0], &byte, 1) != 1)
            errx(1, "a splice has failed");
        io_uring_cqe_seen(&ring, completion);
    }
}

static void answer(int client)
{
    pid_t threads[MAX_THREADS];
    int milliseconds = read_request(client), printed = 0;
    FILE *reply = fdopen(client, "w");

    start_work(WORKERS);
    usleep(milliseconds * 1000);
    for (int index = 0, count = list_threads("iou-", threads); index < count; index++) {
        cpu_set_t cpus;

        if (!sched_getaffinity(threads[index], sizeof cpus, &cpus))
            print_cpus(reply, &cpus, !printed++);
    }
    finish_work(WORKERS);
    fputc('\n', reply);
    fclose(reply);
}

int main(int count, char **arguments)
{
    int polls = count == 3 && !strcmp(arguments[2], "sqpoll");

    if (count != 2 && !polls)
        errx(2, "usage: ring_server PORT [sqpoll]");
    if ((errno = -io_uring_queue_init(2 * WORKERS, &ring, polls ? IORING_SETUP_SQPOLL : 0)))
        err(1, "cannot create a ring");
    for (int index = 0; index < WORKERS; index++)
        if (pipe(sources[index]) || pipe(sinks[index]))
            err(1, "pipe");
    start_work(1); /* the kernel saves the cpuset at a thread's first use of a ring */
    finish_work(1);
    int listener = listen_on_loopback(arguments[1]);
    for (;;) {
        int client = accept(listener, NULL, NULL);

        if (client >= 0)
            answer(client);
    }
}
