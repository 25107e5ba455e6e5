// Measures the CPU time of reads in a directory, and through a minimal FUSE server. See datapath.py.
//   floor make DIR                  writes `large` (256 MiB) and 2,000 files of 100 KiB
//   floor WORK local|floor DIR      reads DIR directly, or through the minimal server
//   floor WORK mount DIR PID...     reads a mount of that data, which these processes serve
// It prints the median of five rounds, for the reader and the servers together. Every page is checked.
//   stream, map (s/GiB)   reads of 1 MiB, or a touch of each mapped page
//   small, again (us)     open, fstat, read and close; `again` keeps the pages, and the server caches no names
//   named (us)            like `again`, but the kernel keeps all names
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { PAGE = 4096, MIB = 1 << 20, LARGE_BYTES = 256 * MIB, SMALL_BYTES = 100 << 10, FILES = 2000, ROUNDS = 5 };
enum { ROOT = 1, A, B, LARGE, SMALL, NODES = SMALL + FILES };
#define MUST(x) ((x) ? (void)0 : (fprintf(stderr, "line %d: %s: %m\n", __LINE__, #x), exit(2)))

static _Alignas(PAGE) uint64_t buffer[MIB / 8];
static pid_t servers[64];
static int keeps_names;

static char *path(const char *dir, int node) {
    static char text[4096];
    const char *names[] = {[ROOT] = ".", "a", "a/b", "large"};
    node < SMALL ? sprintf(text, "%s/%s", dir, names[node]) : sprintf(text, "%s/a/b/%d", dir, node - SMALL);
    return text;
}
static int open_node(const char *dir, int node) { return open(path(dir, node), O_RDONLY); }
static size_t size_of(int node) { return node == LARGE ? LARGE_BYTES : SMALL_BYTES; }
static uint64_t label(int node, size_t at) { return (uint64_t)node << 32 | at; }
static void check(const uint64_t *words, int node, size_t at, size_t bytes) {
    for (size_t i = 0; i < bytes; i += PAGE) MUST(words[i / 8] == label(node, at + i));
}
static void make_file(const char *dir, int node) {
    int fd = creat(path(dir, node), 0644);
    for (size_t at = 0, size = size_of(node), n = size < MIB ? size : MIB; at < size; at += n) {
        for (size_t i = 0; i < n; i += 8) buffer[i / 8] = label(node, at + i);
        MUST(write(fd, buffer, n) == (ssize_t)n);
    }
    MUST(!close(fd));
}

static struct fuse_attr attr(int node) {
    int mode = node < LARGE ? S_IFDIR | 0755 : S_IFREG | 0644;
    return (struct fuse_attr){.ino = node, .size = size_of(node), .nlink = 1, .mode = mode};
}

// A strict server answers OPEN. Data is spliced.
static void serve(int fuse, const char *data, int is_strict) {
    static _Alignas(PAGE) char request[MIB + PAGE];
    static int files[NODES];
    struct fuse_in_header *in = (void *)request;
    int pipes[2];
    MUST(!prctl(PR_SET_PDEATHSIG, SIGKILL) && !pipe(pipes) && fcntl(pipes[1], F_SETPIPE_SZ, MIB) > 0);
    while (read(fuse, request, sizeof request) > 0) {
        struct fuse_out_header head = {.unique = in->unique};
        char *body = (void *)(in + 1);
        uint32_t node = in->nodeid, length = 0;
#define REPLY(type, ...) (memcpy(buffer, &(type){__VA_ARGS__}, length = sizeof(type)))
        switch (in->opcode) {
        case FUSE_INIT:  // A pipe cannot hold 256 pages and a header.
            REPLY(struct fuse_init_out, .major = 7, .minor = 35, .max_readahead = MIB, .max_write = MIB, .max_pages = 128,
                  .flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_MAX_PAGES, .max_background = 64, .congestion_threshold = 48);
            break;
        case FUSE_LOOKUP:
            node = *body <= '9' ? SMALL + atoi(body) : *body == 'l' ? LARGE : A + *body - 'a';
            REPLY(struct fuse_entry_out, .nodeid = node, .attr = attr(node), .attr_valid = 999, .entry_valid = keeps_names ? 999 : 0);
            break;
        case FUSE_GETATTR: REPLY(struct fuse_attr_out, .attr = attr(node), .attr_valid = 999); break;
        case FUSE_OPEN:
            if (is_strict) REPLY(struct fuse_open_out, .open_flags = FOPEN_KEEP_CACHE | FOPEN_NOFLUSH);
            else head.error = -ENOSYS;
            break;
        case FUSE_READ: {
            struct fuse_read_in *r = (void *)body;
            loff_t at = r->offset, left = size_of(node) - at;
            if (!files[node]) files[node] = open_node(data, node);
            length = left < 0 ? 0 : left < r->size ? left : r->size, head.len = sizeof head + length;
            MUST(write(pipes[1], &head, sizeof head) > 0 && splice(files[node], &at, pipes[1], 0, length, 0) == length);
            MUST(splice(pipes[0], 0, fuse, 0, head.len, 0) > 0);
            continue;
        }
        case FUSE_FORGET: case FUSE_BATCH_FORGET: case FUSE_INTERRUPT: continue;
        case FUSE_RELEASE: break;
        default: head.error = -ENOSYS;
        }
        head.len = sizeof head + length;
        writev(fuse, (struct iovec[]){{&head, sizeof head}, {buffer, length}}, 2);
    }
    _exit(0);
}

// Returns the mount point, which ends with this process.
static const char *mount_minimal(const char *data, int is_strict) {
    char text[99];
    struct stat root;
    int fuse = open("/dev/fuse", O_RDWR);
    sprintf(text, "fd=%d,rootmode=40000,user_id=0,group_id=0", fuse);
    MUST(!unshare(CLONE_NEWNS) && !mount(0, "/", 0, MS_REC | MS_PRIVATE, 0));
    MUST(!mount("floor", "/mnt", "fuse", is_strict ? 0 : MS_RDONLY, text));
    if (!(servers[0] = fork())) serve(fuse, data, is_strict);
    MUST(!close(fuse) && !stat("/mnt", &root));
    sprintf(text, "/sys/class/bdi/0:%d/read_ahead_kb", minor(root.st_dev));
    MUST(write(open(text, O_WRONLY), "2048", 4) == 4);
    return "/mnt";
}

// Each kind of work returns the units that it has done.
static void read_at(int fd, int node, size_t at, size_t bytes) {
    MUST(pread(fd, buffer, bytes, at) == (ssize_t)bytes);
    check(buffer, node, at, bytes);
}
static double stream(const char *dir) {
    int fd = open_node(dir, LARGE);
    for (size_t at = 0; at < LARGE_BYTES; at += MIB) read_at(fd, LARGE, at, MIB);
    return close(fd), LARGE_BYTES / 1024.0 / MIB;
}
static double map(const char *dir) {
    int fd = open_node(dir, LARGE);
    uint64_t *words = mmap(0, LARGE_BYTES, PROT_READ, MAP_PRIVATE, fd, 0);
    MUST(words != MAP_FAILED);
    check(words, LARGE, 0, LARGE_BYTES);
    return munmap(words, LARGE_BYTES), close(fd), LARGE_BYTES / 1024.0 / MIB;
}
static double small(const char *dir) {
    for (int i = 0; i < FILES; i++) {
        struct stat status;
        int node = SMALL + i * 1237 % FILES, fd = open_node(dir, node);
        MUST(!fstat(fd, &status));
        read_at(fd, node, 0, status.st_size), close(fd);
    }
    return FILES / 1e6;
}
// The pages of the nodes in `drop` are dropped before each round.
static const struct work { const char *name; double (*run)(const char *); int drop[2]; } works[] = {
    {"stream", stream, {LARGE, SMALL}}, {"map", map, {LARGE, SMALL}}, {"small", small, {SMALL, NODES}}, {"again", small, {0, 0}},
    {"named", small, {0, 0}},
};

static double cpu(pid_t pid) {
    clockid_t clock;
    struct timespec t;
    MUST(!clock_getcpuclockid(pid, &clock) && !clock_gettime(clock, &t));
    return t.tv_sec + t.tv_nsec / 1e9;
}
// Returns the servers' CPU time once they are nearly idle, so that work in the background counts.
static double settled(void) {
    for (double before = -1, now;; before = now, usleep(100000)) {
        now = 0;
        for (pid_t *pid = servers; *pid; pid++) now += cpu(*pid);
        if (!*servers || now - before < 0.002) return now;
    }
}
static int ascending(const void *a, const void *b) { return *(double *)a < *(double *)b ? -1 : 1; }

int main(int argc, char **argv) {
    struct rlimit most;
    getrlimit(RLIMIT_NOFILE, &most), most.rlim_cur = most.rlim_max, setrlimit(RLIMIT_NOFILE, &most);
    if (argc == 3 && !strcmp(argv[1], "make")) {
        for (int node = A; node < NODES; node++) node < LARGE ? MUST(!mkdir(path(argv[2], node), 0755)) : make_file(argv[2], node);
        return 0;
    }
    const struct work *w = works;
    MUST(argc >= 4 && argc - 4 < 64);
    while (strcmp(w->name, argv[1])) MUST(++w < works + sizeof works / sizeof *works);
    keeps_names = strcmp(w->name, "again");
    const char *dir = strcmp(argv[2], "floor") ? argv[3] : mount_minimal(argv[3], !w->drop[0]);
    for (int i = 4; i < argc; i++) servers[i - 4] = atoi(argv[i]);
    double costs[ROUNDS + 1];
    for (int i = 0; i <= ROUNDS; i++) {  // Round 0 fills the caches.
        for (int node = w->drop[0], fd; node < w->drop[1]; node++)
            MUST(!posix_fadvise(fd = open_node(dir, node), 0, 0, POSIX_FADV_DONTNEED) && !close(fd));
        double theirs = settled(), ours = cpu(0), units = w->run(dir);
        ours = cpu(0) - ours;
        costs[i] = (ours + settled() - theirs) / units;
    }
    qsort(costs + 1, ROUNDS, sizeof *costs, ascending);
    printf("%.4g\n", costs[1 + ROUNDS / 2]);
}
