// Reads or writes files for cores.py, at little cost of its own.
//   load read   THREADS SECONDS LIST              the threads take the paths in LIST in turn, and read each file
//   load random THREADS SECONDS LIST              the same, but an eighth of each file's pages, at random
//   load write  THREADS SECONDS LIST BYTES CALL   the threads create the files, with writes of CALL bytes
// It ends with the list or the time, and prints the seconds, the files or pages, and the bytes.
// Each page begins with its own offset, which every read checks.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { PAGE = 4096, MIB = 1 << 20, PATHS_MAX = 1 << 22 };
#define MUST(x) ((x) ? (void)0 : (fprintf(stderr, "line %d: %s: %m\n", __LINE__, #x), exit(2)))

static char *paths[PATHS_MAX];
static long path_count, file_bytes, call_bytes;
static double deadline;
static atomic_long taken, items, bytes;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static const char *next_path(void) {
    long index = taken++;
    return index < path_count && now() < deadline ? paths[index] : NULL;
}

static void check(const uint64_t *buffer, long length, uint64_t offset) {
    for (long at = 0; at + 8 <= length; at += PAGE) MUST(buffer[at / 8] == offset + at);
}

static void *read_files(void *thread) {
    uint64_t *buffer = aligned_alloc(PAGE, MIB);
    for (const char *path; (path = next_path()); items++) {
        struct stat status;
        int file = open(path, O_RDONLY);
        MUST(file >= 0 && !fstat(file, &status));
        long offset = 0;
        for (long length; now() < deadline && (length = read(file, buffer, MIB)); offset += length) {
            MUST(length > 0);
            check(buffer, length, offset);
        }
        MUST(offset == status.st_size || now() >= deadline);
        bytes += offset;
        close(file);
    }
    return thread;
}

static void *read_pages(void *thread) {
    uint64_t *buffer = aligned_alloc(PAGE, PAGE);
    unsigned seed = (uintptr_t)thread;
    for (const char *path; (path = next_path());) {
        struct stat status;
        int file = open(path, O_RDONLY);
        MUST(file >= 0 && !fstat(file, &status));
        long pages = status.st_size / PAGE;
        long count = 0;
        // More reads would mostly find their pages in the kernel's cache.
        for (; count < pages / 8 && now() < deadline; count++) {
            long offset = rand_r(&seed) % pages * PAGE;
            MUST(pread(file, buffer, PAGE, offset) == PAGE);
            check(buffer, PAGE, offset);
        }
        items += count;
        close(file);
    }
    return thread;
}

static void *write_files(void *thread) {
    uint64_t *buffer = aligned_alloc(PAGE, call_bytes);
    unsigned seed = (uintptr_t)thread;
    for (long at = 0; at < call_bytes; at++) ((char *)buffer)[at] = rand_r(&seed);
    for (const char *path; (path = next_path()); items++) {
        int file = creat(path, 0644);
        MUST(file >= 0);
        long offset = 0;
        while (offset < file_bytes && now() < deadline) {
            long length = file_bytes - offset < call_bytes ? file_bytes - offset : call_bytes;
            for (long at = 0; at + 8 <= length; at += PAGE) buffer[at / 8] = offset + at;
            MUST(write(file, buffer, length) == length);
            offset += length;
        }
        MUST(!close(file));
        bytes += offset;
    }
    return thread;
}

int main(int argc, char **argv) {
    MUST(argc >= 5);
    void *(*work)(void *) = !strcmp(argv[1], "read") ? read_files : read_pages;
    if (!strcmp(argv[1], "write")) {
        MUST(argc == 7);
        work = write_files;
        file_bytes = atol(argv[5]);
        call_bytes = atol(argv[6]);
    }
    FILE *list = fopen(argv[4], "r");
    MUST(list);
    for (char line[4096]; path_count < PATHS_MAX && fgets(line, sizeof line, list);)
        paths[path_count++] = strndup(line, strlen(line) - 1);

    long thread_count = atol(argv[2]);
    pthread_t threads[thread_count];
    double begun = now();
    deadline = begun + atof(argv[3]);
    for (long i = 0; i < thread_count; i++) MUST(!pthread_create(&threads[i], NULL, work, (void *)i));
    for (long i = 0; i < thread_count; i++) pthread_join(threads[i], NULL);
    printf("%.4f %ld %ld\n", now() - begun, items, bytes);
}
