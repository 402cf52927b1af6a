#include <eventstream_broadcast.h>
#include <poll.h>

int main(int count, char **arguments) {
    esb_reader reader;
    esb_event event;
    bool is_open = esb_watch(&reader, count > 1 ? arguments[1] : "/dev/shm/prices.broadcast");
    const char *states[] = {"stopped", "running", "running, but its events are delayed"};
    int last_state = 1;
    while (is_open) {
        int state = esb_delay_ns(&reader) > 0 ? 2 : esb_is_engine_running(&reader);
        if (state != last_state) fprintf(stderr, "the engine is %s\n", states[state]);
        last_state = state;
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
