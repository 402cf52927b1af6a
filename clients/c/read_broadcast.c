#include <eventstream_broadcast.h>
#include <poll.h>

int main(int count, char **arguments) {
    esb_reader reader;
    esb_event event;
    bool is_open = esb_watch(&reader, count > 1 ? arguments[1] : "/dev/shm/prices.broadcast");
    bool was_delayed = false;
    while (is_open) {
        if ((esb_delay_ns(&reader) > 0) != was_delayed) {
            was_delayed = !was_delayed;
            fprintf(stderr, "events are %s\n", was_delayed ? "delayed" : "on time again");
        }
        switch (esb_poll(&reader, &event)) {
        case ESB_EVENT: printf("%.*s: %zu bytes\n", (int)event.topic_bytes, event.topic, event.payload_bytes); break;
        case ESB_MISSED: fprintf(stderr, "missed %llu events\n", (unsigned long long)event.missed); break;
        case ESB_GAP: fprintf(stderr, "missed an unknown number of events\n"); break;
        case ESB_ERROR: is_open = false; break;
        case ESB_EMPTY:
            fflush(stdout);
            poll(NULL, 0, 1); /* For the lowest latency, spin instead of sleeping. */
            break;
        }
    }
    fprintf(stderr, "%s\n", reader.error);
    esb_close(&reader);
    return 1;
}
