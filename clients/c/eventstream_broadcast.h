/* Reads the events that an EventStreamCore engine on the same host writes to a broadcast buffer in shared memory.
 *
 * This header is the whole reader. It compiles as C99 or C++11 with GCC or Clang, on 64-bit Linux, and needs only the C
 * library. read_broadcast.c is an example, and docs/internals/formats.md specifies the file.
 *
 * The engine never waits for a reader: it overwrites the oldest events, and the reader reports how many it missed. A
 * reader continues across restarts and takeovers of the engine. Only one thread at a time may use it.
 *
 * SPDX-License-Identifier: MIT */
#ifndef EVENTSTREAM_BROADCAST_H
#define EVENTSTREAM_BROADCAST_H

#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <unistd.h>

typedef enum {
    ESB_ERROR = -1, /* The reader's `error` names the file and the cause. */
    ESB_EMPTY,      /* There is no new event yet. */
    ESB_EVENT,
    ESB_MISSED, /* The engine overwrote `missed` events before they were read. */
    ESB_GAP     /* An unknown number of events is missing, because the engine crashed or the file was deleted. */
} esb_result;

/* The pointers are valid until the reader is used again. The topic and the payload do not end with NUL. */
typedef struct {
    const char *topic;
    size_t topic_bytes;
    const unsigned char *payload; /* That of a decoded record is JSON. */
    size_t payload_bytes;
    const unsigned char *id; /* 16 bytes, or NULL. */
    uint64_t arrival_ns;     /* The time at which the engine read the event, since 1970. */
    size_t ring;             /* Events are in order only within a ring. */
    uint64_t sequence;       /* The event's number in its ring, which starts at 0 in each run of the engine. */
    bool is_too_large;       /* Whether the payload was left out, because the event exceeds a quarter of the ring. */
    uint64_t missed;         /* The only field that ESB_MISSED sets. */
} esb_event;

/* Names that end with an underscore are internal. */
typedef struct {
    uint64_t position, end, sequence;
} esb_cursor_;

typedef struct {
    const uint64_t *words;
    size_t bytes, ring_count, ring, turn_count;
    uint64_t ring_bytes, series, earlier_count, device, inode;
    esb_cursor_ *cursors;
    uint64_t *copy;
} esb_file_;

typedef struct {
    char error[4352];
    char path_[4096];
    esb_file_ file_;
    bool is_replaced_, has_event_;
    uint64_t looked_ns_;
} esb_reader;

/* Opens the buffer at `path`, such as "/dev/shm/prices.broadcast". The reader gets the events from now on. Returns
 * false, and sets the reader's `error`, on failure. */
static inline bool esb_open(esb_reader *reader, const char *path);

/* Returns the next result, without waiting. While the engine runs, this makes no system call. If the file of the
 * engine's next run cannot be opened, a later call tries again. */
static inline esb_result esb_poll(esb_reader *reader, esb_event *event);

/* Returns false if the engine has stopped, or has shown no sign of life for two seconds. */
static inline bool esb_is_engine_running(const esb_reader *reader);

static inline void esb_close(esb_reader *reader);

/* The implementation. */

/* Indexes and counts of words, and the flags of a record. */
enum { ESB_HEARTBEAT_ = 16, ESB_HEADER_WORDS_ = 32 };
enum { ESB_CLAIMED_ = 0, ESB_END_ = 16, ESB_COUNT_ = 17, ESB_NEWEST_ = 18, ESB_CONTROL_WORDS_ = 32 };
enum { ESB_PADDING_ = 1, ESB_HAS_ID_ = 2, ESB_TOO_LARGE_ = 4 };

/* Pairs with the engine's release stores. */
static inline uint64_t esb_load_(const uint64_t *word) { return __atomic_load_n(word, __ATOMIC_ACQUIRE); }

static inline uint64_t esb_now_ns_(void) {
    struct timeval now;
    gettimeofday(&now, NULL);
    return (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_usec * 1000;
}

static inline const uint64_t *esb_ring_(const esb_file_ *file, size_t index) {
    return file->words + ESB_HEADER_WORDS_ + index * (ESB_CONTROL_WORDS_ + file->ring_bytes / 8);
}

static inline size_t esb_head_bytes_(uint64_t first) { return (first >> 48 & ESB_HAS_ID_) ? 40 : 24; }

static inline esb_result esb_fail_(esb_reader *reader, const char *cause) {
    snprintf(reader->error, sizeof reader->error, "cannot read the broadcast buffer %.4095s: %.200s", reader->path_, cause);
    return ESB_ERROR;
}

static inline const char *esb_system_error_(void) {
    if (errno == ENOENT) return "no such file or directory; start an engine that lists it under `broadcast`";
    return errno == EACCES ? "permission denied; the user must be in the file's group" : strerror(errno);
}

static inline void esb_unmap_(esb_file_ *file) {
    if (file->words) munmap((void *)(uintptr_t)file->words, file->bytes);
    free(file->cursors);
    free(file->copy);
    memset(file, 0, sizeof *file);
}

/* Checks and maps an open file. Returns the cause of a failure, or NULL. */
static inline const char *esb_map_descriptor_(esb_file_ *file, int descriptor) {
    uint64_t header[5] = {0};
    struct stat status;
    if (fstat(descriptor, &status) != 0) return esb_system_error_();
    if (!S_ISREG(status.st_mode)) return "the file is not a broadcast buffer";
    ssize_t read_bytes = read(descriptor, header, sizeof header);
    if (read_bytes < 0) return esb_system_error_();
    if (memcmp(header, "ESBCAST", read_bytes < 8 ? (size_t)read_bytes : 8) != 0) return "the file is not a broadcast buffer";
    uint32_t version = (uint32_t)header[1];
    if (version > 1) return "the file has a newer format version; upgrade this reader";
    if ((size_t)read_bytes < sizeof header) return "the file is truncated";
    file->ring_count = header[1] >> 32;
    file->ring_bytes = header[2];
    file->series = header[3];
    file->earlier_count = header[4];
    file->device = status.st_dev;
    file->inode = status.st_ino;
    if (version < 1 || file->ring_count < 1 || file->ring_count > 65535 || file->ring_bytes < 1 << 16 ||
        file->ring_bytes > 1 << 30 || (file->ring_bytes & (file->ring_bytes - 1)) != 0)
        return "the file is corrupt";
    file->bytes = 8 * (ESB_HEADER_WORDS_ + file->ring_count * (ESB_CONTROL_WORDS_ + file->ring_bytes / 8));
    if ((size_t)status.st_size < file->bytes) return "the file is truncated";
    void *words = mmap(NULL, file->bytes, PROT_READ, MAP_SHARED, descriptor, 0);
    if (words == MAP_FAILED) return esb_system_error_();
    file->words = (const uint64_t *)words;
    /* Takes the page faults now. A strict language standard hides MAP_POPULATE. */
    for (size_t index = 0; index < file->bytes / 8; index += 512) esb_load_(file->words + index);
    file->cursors = (esb_cursor_ *)calloc(file->ring_count, sizeof *file->cursors);
    file->copy = (uint64_t *)calloc(file->ring_bytes / 4, 1);
    return file->cursors && file->copy ? NULL : "out of memory";
}

static inline bool esb_map_(esb_reader *reader, esb_file_ *file) {
    memset(file, 0, sizeof *file);
    int descriptor = open(reader->path_, O_RDONLY | O_NONBLOCK);
    const char *cause = descriptor < 0 ? esb_system_error_() : esb_map_descriptor_(file, descriptor);
    if (descriptor >= 0) close(descriptor);
    if (!cause) return true;
    esb_fail_(reader, cause);
    esb_unmap_(file);
    return false;
}

/* Copies the next record of the current ring, and sets the number of records that were missed before it. */
static inline esb_result esb_read_ring_(esb_file_ *file, uint64_t *missed) {
    const uint64_t *ring = esb_ring_(file, file->ring);
    esb_cursor_ *cursor = &file->cursors[file->ring];
    for (;;) {
        if (cursor->position >= cursor->end) cursor->end = esb_load_(ring + ESB_END_);
        if (cursor->position >= cursor->end) return ESB_EMPTY;
        uint64_t offset = cursor->position & (file->ring_bytes - 8);
        const uint64_t *record = ring + ESB_CONTROL_WORDS_ + offset / 8;
        uint64_t first = esb_load_(record);
        bool is_padding = (first >> 48 & ESB_PADDING_) != 0;
        uint64_t rest_bytes = file->ring_bytes - offset;
        uint64_t record_bytes = (esb_head_bytes_(first) + (first >> 32 & 0xffff) + (uint32_t)first + 7) / 8 * 8;
        uint64_t bytes = is_padding ? rest_bytes : record_bytes;
        bool fits = is_padding || (bytes <= rest_bytes && bytes <= file->ring_bytes / 4);
        if (fits && !is_padding) {
            file->copy[0] = first;
            memcpy(file->copy + 1, record + 1, bytes - 8);
        }
        /* The engine claims bytes before it changes them, so the copy is intact unless the claim has reached it. */
        __atomic_thread_fence(__ATOMIC_ACQUIRE);
        if (esb_load_(ring + ESB_CLAIMED_) - cursor->position > file->ring_bytes) {
            uint64_t newest = esb_load_(ring + ESB_NEWEST_);
            if (newest <= cursor->position) return ESB_ERROR;
            cursor->position = newest;
            continue;
        }
        if (!fits || bytes > cursor->end - cursor->position) return ESB_ERROR;
        cursor->position += bytes;
        /* A lower number belongs to a record that was published before this reader joined. */
        if (is_padding || file->copy[1] < cursor->sequence) continue;
        *missed = file->copy[1] - cursor->sequence;
        cursor->sequence = file->copy[1] + 1;
        return ESB_EVENT;
    }
}

/* Reads from any ring. A turn ends after 64 events, so that a busy ring cannot starve the others. */
static inline esb_result esb_read_(esb_file_ *file, uint64_t *missed) {
    for (size_t tried = 0; tried <= file->ring_count; tried++) {
        esb_result result = file->turn_count++ < 64 ? esb_read_ring_(file, missed) : ESB_EMPTY;
        if (result != ESB_EMPTY) return result;
        file->ring = file->ring + 1 < file->ring_count ? file->ring + 1 : 0;
        file->turn_count = 0;
    }
    return ESB_EMPTY;
}

static inline esb_result esb_deliver_(const esb_file_ *file, esb_event *event) {
    const unsigned char *copy = (const unsigned char *)file->copy;
    uint64_t first = file->copy[0];
    event->topic = (const char *)copy + esb_head_bytes_(first);
    event->topic_bytes = first >> 32 & 0xffff;
    event->payload = copy + esb_head_bytes_(first) + event->topic_bytes;
    event->payload_bytes = (uint32_t)first;
    event->id = (first >> 48 & ESB_HAS_ID_) ? copy + 24 : NULL;
    event->arrival_ns = file->copy[2];
    event->ring = file->ring;
    event->sequence = file->copy[1];
    event->is_too_large = (first >> 48 & ESB_TOO_LARGE_) != 0;
    return ESB_EVENT;
}

/* Checks whether a newer file has the name, at most once per millisecond. Returns false after an error. */
static inline bool esb_look_(esb_reader *reader) {
    struct stat status;
    uint64_t now_ns = esb_now_ns_();
    if (now_ns - reader->looked_ns_ < 1000000) return true;
    reader->looked_ns_ = now_ns;
    if (stat(reader->path_, &status) != 0) return errno == ENOENT;
    reader->is_replaced_ = status.st_dev != reader->file_.device || status.st_ino != reader->file_.inode;
    return true;
}

/* Changes to the next file. Returns the loss between the two, which includes all files that were skipped. */
static inline esb_result esb_follow_(esb_reader *reader, uint64_t *missed) {
    esb_file_ next;
    esb_file_ *old = &reader->file_;
    reader->is_replaced_ = false;
    if (!esb_map_(reader, &next)) return ESB_ERROR;
    uint64_t seen_count = old->earlier_count;
    for (size_t index = 0; index < old->ring_count; index++) seen_count += old->cursors[index].sequence;
    bool is_counted = next.series == old->series && next.earlier_count >= seen_count;
    esb_unmap_(old);
    *old = next;
    *missed = is_counted ? next.earlier_count - seen_count : 0;
    return !is_counted ? ESB_GAP : *missed > 0 ? ESB_MISSED : ESB_EMPTY;
}

static inline bool esb_open(esb_reader *reader, const char *path) {
    memset(reader, 0, sizeof *reader);
    /* The process may change its directory before the engine restarts. */
    if (path[0] != '/' && getcwd(reader->path_, sizeof reader->path_ - 1)) reader->path_[strlen(reader->path_)] = '/';
    size_t start = strlen(reader->path_);
    size_t free_bytes = sizeof reader->path_ - start;
    if ((size_t)snprintf(reader->path_ + start, free_bytes, "%s", path) >= free_bytes) {
        esb_fail_(reader, "the path is too long");
        return false;
    }
    if (!esb_map_(reader, &reader->file_)) return false;
    for (size_t index = 0; index < reader->file_.ring_count; index++) {
        const uint64_t *ring = esb_ring_(&reader->file_, index);
        reader->file_.cursors[index].position = esb_load_(ring + ESB_NEWEST_);
        reader->file_.cursors[index].sequence = esb_load_(ring + ESB_COUNT_);
    }
    return true;
}

static inline esb_result esb_poll(esb_reader *reader, esb_event *event) {
    event->missed = 0;
    if (reader->has_event_) {
        reader->has_event_ = false;
        return esb_deliver_(&reader->file_, event);
    }
    for (;;) {
        esb_result result = esb_read_(&reader->file_, &event->missed);
        if (result == ESB_ERROR) return esb_fail_(reader, "the file is corrupt");
        if (result == ESB_EVENT) {
            reader->has_event_ = event->missed > 0;
            return reader->has_event_ ? ESB_MISSED : esb_deliver_(&reader->file_, event);
        }
        if (reader->is_replaced_) {
            result = esb_follow_(reader, &event->missed);
            if (result != ESB_EMPTY) return result;
            continue;
        }
        if (esb_is_engine_running(reader)) return ESB_EMPTY;
        if (!esb_look_(reader)) return esb_fail_(reader, esb_system_error_());
        /* If the file was replaced, it may have got its last records since they were read. */
        if (!reader->is_replaced_) return ESB_EMPTY;
    }
}

static inline bool esb_is_engine_running(const esb_reader *reader) {
    uint64_t heartbeat_ns = esb_load_(reader->file_.words + ESB_HEARTBEAT_);
    uint64_t now_ns = esb_now_ns_();
    return (now_ns > heartbeat_ns ? now_ns - heartbeat_ns : heartbeat_ns - now_ns) < 2000000000;
}

static inline void esb_close(esb_reader *reader) { esb_unmap_(&reader->file_); }

#endif
