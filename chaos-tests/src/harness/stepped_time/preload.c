/* Preloaded into `weir`: adds the seconds in the file $STEPPED_TIME_FILE to its clocks. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

typedef int clock_function(clockid_t, struct timespec *);
typedef long syscall_function(long, ...);

static clock_function *real_clock;
static syscall_function *real_syscall;

/* Only a write of one byte is atomic, so the test fills the unused slot, and then selects it. */
static const struct {
    volatile int64_t slots[2];
    uint8_t current;
} *shared;

static int64_t skipped_seconds(void) {
    return shared->slots[__atomic_load_n(&shared->current, __ATOMIC_ACQUIRE)];
}

/* Other libraries may read the clock before this constructor has run, so each hook calls it. */
__attribute__((constructor)) static void initialize(void) {
    if (shared)
        return;
    real_clock = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("STEPPED_TIME_FILE"), O_RDONLY | O_CLOEXEC);
    shared = mmap(NULL, sizeof *shared, PROT_READ, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED)
        abort();
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    initialize();
    if (real_clock(clock, time) != 0)
        return -1;
    if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC)
        time->tv_sec += skipped_seconds();
    return 0;
}

/* Rust's threads sleep in futexes, whose timeouts the kernel measures by the real clock. */
long syscall(long number, long word, long operation, long value, long timeout, long word2, long mask) {
    initialize();
    if (number != SYS_futex || !timeout)
        return real_syscall(number, word, operation, value, timeout, word2, mask);

    const struct timespec *given = (const struct timespec *)timeout;
    switch (operation & FUTEX_CMD_MASK) {
    case FUTEX_WAIT_BITSET: {
        /* The timeout is a deadline on the stepped clock. */
        struct timespec deadline = {given->tv_sec - skipped_seconds(), given->tv_nsec};
        if (deadline.tv_sec < 0)
            deadline.tv_sec = 0;
        return real_syscall(number, word, operation, value, &deadline, word2, mask);
    }
    case FUTEX_WAIT:
        /* The timeout is a duration. After a spurious wakeup, the caller reads the clock again. */
        if (given->tv_sec > 0) {
            const struct timespec slice = {0, 250000000};
            long result = real_syscall(number, word, operation, value, &slice, word2, mask);
            return result < 0 && errno == ETIMEDOUT ? 0 : result;
        }
    }
    return real_syscall(number, word, operation, value, timeout, word2, mask);
}
