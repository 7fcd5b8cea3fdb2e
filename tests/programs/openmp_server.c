/* Answers each request in a new thread that runs an OpenMP region. See line_server.h.
 *
 * LLVM's library saves the process's CPUs at the start, and requests them again in each new thread. If the cpuset has none of
 * them, the library aborts the process. GCC's library does neither, so link with LLVM's:
 *
 *     gcc -O2 -fopenmp -c openmp_server.c && gcc -o openmp_server openmp_server.o -l:libomp.so.5
 */
#include "line_server.h"

#include <omp.h>
#include <pthread.h>
#include <stdint.h>

#define THREADS 2

static void work(int milliseconds, cpu_set_t cpus[THREADS])
{
#pragma omp parallel num_threads(THREADS)
    {
        usleep(milliseconds * 1000);
        sched_getaffinity(0, sizeof(cpu_set_t), &cpus[omp_get_thread_num()]);
    }
}

static void *answer(void *argument)
{
    int client = (intptr_t)argument;
    cpu_set_t cpus[THREADS] = {0};
    FILE *reply = fdopen(client, "w");

    work(read_request(client), cpus);
    for (int index = 0; index < THREADS; index++)
        print_cpus(reply, &cpus[index], index == 0);
    fputc('\n', reply);
    fclose(reply);
    return NULL;
}

int main(int count, char **arguments)
{
    cpu_set_t unused[THREADS];

    if (count != 2)
        errx(2, "usage: openmp_server PORT");
    work(0, unused); /* the library starts with the first region */
    int listener = listen_on_loopback(arguments[1]);
    for (;;) {
        pthread_t thread;
        intptr_t client = accept(listener, NULL, NULL);

        if (client < 0)
            continue;
        if (pthread_create(&thread, NULL, answer, (void *)client))
            errx(1, "cannot start a thread");
        pthread_detach(thread);
    }
}
