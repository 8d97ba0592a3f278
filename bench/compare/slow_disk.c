/* Slows the syncs of any program that calls the C library. `slow_disk.py` builds and steers it. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* As `Speed` in slow_disk.py. */
static struct {
    _Atomic int64_t sync_ns, syncs;
} *speed;

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("SLOW_DISK");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *shared = mmap(NULL, sizeof *speed, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared != MAP_FAILED) speed = shared;
    close(file);
}

static int slowly(long call, int file) {
    if (speed) {
        int64_t ns = speed->sync_ns;
        struct timespec left = {ns / 1000000000, ns % 1000000000};
        speed->syncs++;
        while (ns && nanosleep(&left, &left) && errno == EINTR) {}
    }
    return syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
int syncfs(int file) { return slowly(SYS_syncfs, file); }
