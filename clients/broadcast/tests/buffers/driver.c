/* Lets a test use the C reader. Each line of input is a path to open, `+` and a path to watch, or is empty to read all
 * that is available. The lines of output are parsed in readers.rs, and an empty line ends them. */
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

#ifdef COPY_FILE
/* AddressSanitizer knows the bounds of the heap's blocks, but not those of a mapping. */
static void *copy_file(size_t bytes, int descriptor) {
    void *copy = malloc(bytes);
    if (!copy || lseek(descriptor, 0, SEEK_SET) != 0 || read(descriptor, copy, bytes) != (ssize_t)bytes) abort();
    return copy;
}
#define mmap(address, bytes, protection, flags, descriptor, offset) copy_file(bytes, descriptor)
#define munmap(address, bytes) free(address)
#endif

#include <eventstream_broadcast.h>

static uint64_t digest(uint64_t hash, const void *bytes, size_t count) {
    for (size_t index = 0; index < count; index++) hash = hash * 31 + ((const unsigned char *)bytes)[index];
    return hash * 31 + count;
}

static void drain(esb_reader *reader) {
    esb_event event;
    for (esb_result result; (result = esb_poll(reader, &event)) != ESB_EMPTY;) {
        if (result == ESB_ERROR) {
            printf("error %s\n", reader->error);
            return;
        }
        if (result == ESB_GAP) puts("gap");
        if (result == ESB_MISSED) printf("missed %lu\n", event.missed);
        if (result != ESB_EVENT) continue;
        uint64_t hash = digest(digest(0, event.topic, event.topic_bytes), event.payload, event.payload_bytes);
        hash = digest(hash, event.id, event.id ? 16 : 0);
        printf("event %zu %lu %lu %d %lu\n", event.ring, event.sequence, hash, event.is_too_large, event.arrival_ns);
    }
    if (esb_delay_ns(reader) > 0) puts("delayed");
}

int main(void) {
    static esb_reader reader;
    for (char line[4096]; fgets(line, sizeof line, stdin); puts(""), fflush(stdout)) {
        line[strcspn(line, "\n")] = 0;
        if (!line[0]) {
            drain(&reader);
            continue;
        }
        esb_close(&reader);
        if (!(line[0] == '+' ? esb_watch(&reader, line + 1) : esb_open(&reader, line))) printf("error %s\n", reader.error);
    }
    esb_close(&reader);
    return 0;
}
