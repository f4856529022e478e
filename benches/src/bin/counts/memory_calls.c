/* A preloaded library that counts the allocations and the large copies of a process that uses the GNU C library.
 * It adds them to two 64-bit numbers in the file named by COUNTERS_FILE, which several processes may share. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <malloc.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

/* Shorter copies are mostly moves of structures, whose number depends on the optimizer. */
#define COUNTED_LEN_MIN 1024

void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void *, size_t);

static struct { _Atomic uint64_t allocations, copied_bytes; } at_startup, *counters = &at_startup;

__attribute__((constructor)) static void map_counters(void) {
    int file = open(getenv("COUNTERS_FILE"), O_RDWR | O_CLOEXEC);
    counters = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (counters == MAP_FAILED) abort();
}

static void count_copy(const void *to, const void *from, size_t len) {
    if (to != from && len >= COUNTED_LEN_MIN) counters->copied_bytes += len;
}

void *memmove(void *to, const void *from, size_t len) {
    static void *(*next)(void *, const void *, size_t);
    if (!next) next = dlsym(RTLD_NEXT, "memmove");
    count_copy(to, from, len);
    return next(to, from, len);
}

void *memcpy(void *to, const void *from, size_t len) { return memmove(to, from, len); }

void *malloc(size_t len) {
    counters->allocations++;
    return __libc_malloc(len);
}

void *calloc(size_t count, size_t len) {
    counters->allocations++;
    return __libc_calloc(count, len);
}

void *realloc(void *old, size_t len) {
    size_t old_len = malloc_usable_size(old);
    void *new = __libc_realloc(old, len);
    counters->allocations++;
    count_copy(new, old, old_len < len ? old_len : len);
    return new;
}
