/* Sends raw frames to the engine, and reads them from a broadcast buffer on the same thread. Prints one line of JSON.
 *
 *   broadcast single|batches SECONDS INTERFACE MAC SOURCE DESTINATION PORT [BUFFER]
 *
 * `single` sends one event at a time with its send time, and spins until it has read it. `batches` sends datagrams of 32
 * events until a default ring is nearly full, and then drains it. */
#include <arpa/inet.h>
#include <endian.h>
#include <eventstream_broadcast.h>
#include <linux/if_packet.h>
#include <net/ethernet.h>
#include <net/if.h>
#include <netinet/ether.h>
#include <netinet/ip.h>
#include <netinet/udp.h>
#include <time.h>

enum { BATCH_EVENTS = 32, RING_BATCHES = 1900, SAMPLES_MAX = 1 << 20 };
static const uint64_t INTERVAL_NS = 10000, TIMEOUT_NS = 5000000000;

static struct {
    struct iphdr ip;
    struct udphdr udp;
    unsigned char frames[1472];
} packet;
static struct sockaddr_ll next_hop;
static int sender;
static esb_reader reader;
static uint64_t samples[SAMPLES_MAX];

static void require(bool is_true, const char *message) {
    if (is_true) return;
    fprintf(stderr, "broadcast: %s\n", message);
    exit(1);
}

static uint64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return (uint64_t)time.tv_sec * 1000000000 + (uint64_t)time.tv_nsec;
}

/* Fills the packet with `count` frames that have this head and a payload of 32 bytes. */
static void fill_packet(const char *head, size_t head_bytes, size_t count) {
    for (size_t index = 0; index < count; index++) memcpy(packet.frames + index * (head_bytes + 32), head, head_bytes);
    size_t udp_bytes = sizeof packet.udp + count * (head_bytes + 32);
    packet.udp.len = htons((uint16_t)udp_bytes);
    packet.ip.tot_len = htons((uint16_t)(sizeof packet.ip + udp_bytes));
    uint16_t words[10];
    uint32_t sum = 0;
    memcpy(words, &packet.ip, sizeof words);
    for (int index = 0; index < 10; index++) sum += words[index];
    packet.ip.check = (uint16_t)(0xffff - sum % 0xffff);
}

static uint64_t wait_for_turn(void) {
    static uint64_t sent_ns;
    for (uint64_t due_ns = sent_ns + INTERVAL_NS; (sent_ns = now_ns()) < due_ns;) continue;
    return sent_ns;
}

static void send_packet(void) {
    ssize_t sent = sendto(sender, &packet, ntohs(packet.ip.tot_len), 0, (struct sockaddr *)&next_hop, sizeof next_hop);
    require(sent > 0, "cannot send a frame");
}

static void read_events(int count) {
    esb_event event;
    for (uint64_t deadline_ns = 0, polls = 1; count > 0;) {
        esb_result result = esb_poll(&reader, &event);
        if (result == ESB_EVENT && event.payload_bytes == 32) {
            count--;
            continue;
        }
        require(result == ESB_EMPTY, "an event was missed or changed");
        if (polls++ % 4096 != 0) continue;
        if (deadline_ns == 0) deadline_ns = now_ns() + TIMEOUT_NS;
        require(now_ns() < deadline_ns, "an event did not arrive");
    }
}

static int ascending(const void *left, const void *right) {
    return (*(const uint64_t *)left > *(const uint64_t *)right) - (*(const uint64_t *)left < *(const uint64_t *)right);
}

static void send_single_events(uint64_t end_ns) {
    size_t count = 0;
    /* The length, the flags of a realtime event with a time, the topic's length, the time and the topic. */
    fill_packet("\0\0\0\x33\x43\0\10--------md/price", 23, 1);
    do {
        uint64_t sent_ns = wait_for_turn();
        uint64_t field = htobe64(sent_ns);
        memcpy(packet.frames + 7, &field, sizeof field);
        send_packet();
        read_events(1);
        samples[count++] = now_ns() - sent_ns;
    } while (count < SAMPLES_MAX && now_ns() < end_ns);
    qsort(samples, count, sizeof *samples, ascending);
    printf("{\"events\": %zu, \"p50\": %lu, \"p99\": %lu}\n", count, samples[count / 2], samples[count * 99 / 100]);
}

static void send_batches(uint64_t end_ns, bool has_buffer) {
    uint64_t count = 0;
    uint64_t read_ns = 0;
    fill_packet("\0\0\0\x2a\3\0\7md/abcd", 14, BATCH_EVENTS);
    do {
        for (int batch = 0; batch < RING_BATCHES; batch++) {
            wait_for_turn();
            send_packet();
        }
        uint64_t started_ns = wait_for_turn();
        if (has_buffer) read_events(RING_BATCHES * BATCH_EVENTS);
        read_ns += now_ns() - started_ns;
        count += RING_BATCHES * BATCH_EVENTS;
    } while (now_ns() < end_ns);
    printf("{\"events\": %lu, \"read_ns\": %lu}\n", count, read_ns);
}

int main(int count, char **arguments) {
    require(count >= 8, "too few arguments");
    if (count > 8) require(esb_open(&reader, arguments[8]), reader.error);
    int is_on = 1;
    sender = socket(AF_PACKET, SOCK_DGRAM, 0);
    require(setsockopt(sender, SOL_PACKET, PACKET_QDISC_BYPASS, &is_on, sizeof is_on) == 0, "cannot open a raw socket");
    next_hop.sll_family = AF_PACKET;
    next_hop.sll_protocol = htons(ETH_P_IP);
    next_hop.sll_ifindex = (int)if_nametoindex(arguments[3]);
    next_hop.sll_halen = ETH_ALEN;
    require(ether_aton_r(arguments[4], (struct ether_addr *)next_hop.sll_addr) != NULL, "invalid MAC address");
    packet.ip = (struct iphdr){.ihl = 5, .version = 4, .ttl = 64, .protocol = IPPROTO_UDP};
    packet.ip.saddr = inet_addr(arguments[5]);
    packet.ip.daddr = inet_addr(arguments[6]);
    packet.udp.source = packet.udp.dest = htons((uint16_t)atoi(arguments[7]));
    memset(samples, 1, sizeof samples);
    uint64_t end_ns = now_ns() + (uint64_t)(atof(arguments[2]) * 1e9);
    if (strcmp(arguments[1], "single") == 0) send_single_events(end_ns);
    else send_batches(end_ns, count > 8);
    return 0;
}
