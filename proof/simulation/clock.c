/* Preloaded into Redis, to make it deterministic. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>

/* Read the time, in microseconds, from a file that the simulator writes before each call. */
int gettimeofday(struct timeval *now, void *zone) {
    static volatile long long *clock_us;
    if (!clock_us) {
        int file = open(getenv("SIMULATED_CLOCK"), O_RDONLY);
        clock_us = mmap(NULL, sizeof *clock_us, PROT_READ, MAP_SHARED, file, 0);
    }
    long long us = *clock_us;
    now->tv_sec = us / 1000000;
    now->tv_usec = us % 1000000;
    return 0;
}

/* Redis seeds its hash function from this device, and the order of SCAN depends on that seed. */
FILE *fopen64(const char *path, const char *mode) {
    FILE *(*open_file)(const char *, const char *) = dlsym(RTLD_NEXT, "fopen64");
    return open_file(strcmp(path, "/dev/urandom") ? path : "/dev/zero", mode);
}
