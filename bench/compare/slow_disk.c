/* Slows the syncs of any program that calls the C library. `slow_disk.py` builds and steers it. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* As `Speed` in slow_disk.py. */
static struct {
    _Atomic int64_t sync_ns, operation_ns, syncs;
} *speed;

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("SLOW_DISK");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *shared = mmap(NULL, sizeof *speed, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared != MAP_FAILED) speed = shared;
    close(file);
}

/* A sync costs the volume one operation for each file that it has to write. Each process has its own volume. */
#define FILES_MAX 65536
static _Atomic char is_dirty[FILES_MAX];
static _Atomic int64_t dirty_files, busy_until;

static void mark(int file, char dirty) {
    if (0 <= file && file < FILES_MAX) dirty_files += dirty - atomic_exchange(&is_dirty[file], dirty);
}

static int64_t wait_for_volume(int64_t operations) {
    struct timespec at;
    clock_gettime(CLOCK_MONOTONIC, &at);
    int64_t now = at.tv_sec * 1000000000LL + at.tv_nsec, before = busy_until, begins;
    do begins = before > now ? before : now;
    while (!atomic_compare_exchange_weak(&busy_until, &before, begins + operations * speed->operation_ns));
    return begins - now + (operations - 1) * speed->operation_ns;
}

static int slowly(long call, int file) {
    if (speed) {
        int64_t ns = speed->sync_ns, operations = 1;
        if (speed->operation_ns) {
            if (call == SYS_syncfs) {
                operations += atomic_exchange(&dirty_files, 0);
                for (int each = 0; each < FILES_MAX; each++) if (is_dirty[each]) is_dirty[each] = 0;
            }
            mark(file, 0);
            ns += wait_for_volume(operations);
        }
        struct timespec left = {ns / 1000000000, ns % 1000000000};
        speed->syncs++;
        while (ns && nanosleep(&left, &left) && errno == EINTR) {}
    }
    return syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
int syncfs(int file) { return slowly(SYS_syncfs, file); }

/* Only this product calls syncfs, and it writes with one of these, by the build of its Python. */
ssize_t pwritev64(int file, const struct iovec *parts, int count, off64_t at) {
    if (speed && speed->operation_ns) mark(file, 1);
    return syscall(SYS_pwritev, file, parts, count, at, 0);
}

ssize_t pwritev64v2(int file, const struct iovec *parts, int count, off64_t at, int flags) {
    if (speed && speed->operation_ns) mark(file, 1);
    return syscall(SYS_pwritev2, file, parts, count, at, 0, flags);
}

/* A file stays dirty when its descriptor is closed. */
int close(int file) {
    if (0 <= file && file < FILES_MAX) is_dirty[file] = 0;
    static int (*real)(int);
    if (!real) real = dlsym(RTLD_NEXT, "close");
    return real(file);
}
