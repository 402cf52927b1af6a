# Every key of EventStreamCore's configuration, with its default. A configuration file needs only the keys that it changes.
# The last line of each comment gives the allowed values. The engine refuses other keys and values, and names file, line and
# column. Numbers may be written 1_000_000. `eventstream run --check-config --config FILE` prints the resulting agents,
# queues, CPUs and memory, and starts nothing.
# Sizes and durations may have a unit, such as 10GiB or 7d. ${NAME} in a value is an environment variable; $${ is a literal ${.

# Addresses and ports for incoming events.
listen:
  # Address of the kernel's UDP socket. `::` takes IPv6 and IPv4, `0.0.0.0` IPv4 alone. XDP steers the port on the same
  # addresses, except where another socket has it; with a loopback address, on all of the host's.
  # IPv4 or IPv6 address
  udp_address: "::"

  # UDP port, for XDP and the kernel socket alike.
  # 0..=65535 (port, 0: any free one)
  udp_port: 8082

  # Address of the TCP listener. Local by default: TCP clients may do more than publish.
  # IPv4 or IPv6 address
  tcp_address: 127.0.0.1

  # TCP port.
  # 0..=65535 (port, 0: any free one)
  tcp_port: 8081

# UDP past the kernel's network stack. Firewall rules and tcpdump do not see the datagrams that are steered this way.
xdp:
  # The interface whose UDP port is steered. null: no XDP; only the kernel socket serves the port.
  # null or the name of a network interface
  interface: null

  # Receive queues that get an AF_XDP socket. Datagrams on other queues go to the kernel socket.
  # all | [queue, ...], each 0..=1023 (receive queue)
  queues: all

  # The mode that every queue must reach, or the engine does not start. With `any` each queue takes the best mode it can get,
  # and the start-up prints which and why.
  # any | native | zerocopy
  require: any

  # Where the XDP program is attached: in the driver (native), in the generic hook, or in the driver if that works (auto).
  # auto | native | generic
  mode: auto

  # Whether a queue's socket may share its frames with the driver (zero-copy), where the driver can do that. A queue that shares
  # them receives nothing for anybody while its frames do not come back; with `false` that cannot happen, at the price of a copy.
  # true | false
  zero_copy: true

  # Bytes of one UMEM frame. The kernel keeps 256 of them for itself: 2048 holds packets of 1792 bytes, enough for an
  # MTU of 1500; longer ones go to the kernel socket.
  # a power of two in 2048..=4096 (bytes)
  frame_bytes: 2048

  # Frames in the UMEM of each queue. 4096 frames of 2048 bytes are 8 MiB, which stay in the cache: with four times as many a
  # queue received a third fewer packets. The queue's fill ring is as deep.
  # a power of two in 64..=1048576 (frames)
  frames: 4096

  # Descriptors in the rx ring of each queue, at most `frames`. With as many as frames, a queue bridges the longest pause of its
  # reader that the frames allow. 8192 were slower.
  # a power of two in 64..=65536 (descriptors)
  rx_ring: 4096

  # Whether XDP verifies the UDP checksum. `always` drops datagrams with a wrong one. `auto` leaves them to the kernel, which
  # accepts those of local senders that have none yet, and does not verify on veth, where most are such.
  # auto | always | never
  verify_udp_checksum: auto

  # Multicast groups to join on the interface, for listen.udp_port and for inputs without groups or an address of their own.
  # up to 256 multicast addresses
  multicast_groups: []

  # The highest priority that events from this input may have; a higher one is lowered to it.
  # batch | low | medium | high | critical
  max_priority: critical

# The kernel's UDP socket. The port is always bound there too, for fragments, for queues that are not steered and for
# hosts without XDP.
udp:
  # Networks that may send to listen.udp_port, by XDP and the kernel socket alike. This host's own senders need 127.0.0.0/8 or ::1,
  # too. Datagrams from elsewhere are dropped, and counted as `source_refused`. Up to 1024 in all lists, with those of `inputs`. Can be
  # reloaded.
  # all | [network, ...], such as 10.0.0.0/8 or fd00::/8
  allow: all

  # Datagrams that one address may send in a second, to all UDP ports together, so that one sender cannot starve the others. What
  # comes above it is dropped, and counted as `source_over_rate`.
  # 0..=10000000 (datagrams a second, 0: any number)
  rate_per_source: 0

  # Datagrams that an address may send at once, after a pause.
  # 0..=10000000 (datagrams, 0: those of one second)
  burst_per_source: 0

  # Sockets on the port (SO_REUSEPORT), each with an agent of its own. More than one helps only with a CPU for each. Broadcast and
  # multicast datagrams all come to the first.
  # 1..=64 (sockets)
  sockets: 1

  # The most datagrams taken with one recvmmsg call.
  # 1..=1024 (datagrams)
  batch: 64

  # UDP_GRO: the kernel hands over several datagrams of one sender as one. That is faster, but the kernel then also counts a
  # dropped run as one, so `socket_dropped` is a lower bound. `auto` means off, so that every datagram is accounted for.
  # auto | on | off
  gro: auto

  # SO_RCVBUF of each socket. Without CAP_NET_ADMIN the kernel cuts it to net.core.rmem_max.
  # 4096..=1073741824 (bytes)
  receive_buffer_bytes: 8388608

  # Slots in each socket's frame pool, at least twice `batch`. A slot takes only as much memory as was ever written to it.
  # a power of two in 16..=16384 (slots of 64 KiB)
  slots: 256

  # As xdp.max_priority.
  # batch | low | medium | high | critical
  max_priority: critical

# TCP clients.
tcp:
  # Whether there is a TCP listener at all.
  # true | false
  enabled: true

  # Agents that connections are spread over. One serves thousands of connections.
  # 1..=16 (agents)
  agents: 1

  # Connections open at once, over all agents; the next one is closed at once. Each needs a file descriptor; the
  # engine raises its limit of open files as far as it may.
  # 1..=1000000 (connections)
  max_connections: 16384

  # Bytes read from one connection before the next gets its turn, so that a fast sender does not starve the others.
  # 4096..=16777216 (bytes)
  connection_budget_bytes: 65536

  # Slots in each agent's frame pool. Idle connections hold none. A class may hold a quarter of them, shared evenly by its
  # workers. While one of them holds its share, the engine does not read connections whose next frame is of that class;
  # it reads all others. At least four slots for each worker of a class.
  # a power of two in 16..=16384 (slots of 64 KiB)
  slots: 256

  # Slots of limits.frame_bytes in each agent, for frames larger than 64 KiB: the number of such frames that can be in
  # progress. With 3 or more, one stays reserved for each class that has none. 0 is allowed only if limits.frame_bytes is at most
  # 64 KiB. All together may take 4 GiB.
  # 0..=1024 (slots)
  large_slots: 8

  # How long a connection that announced a large frame waits for a large slot; then the engine closes it with an error. Keep it
  # above large_fill_ms, so that the slot of a stalled connection comes free before others give up.
  # 1..=60000 (ms)
  large_wait_ms: 10000

  # How long a connection with a large slot may take for each 64 KiB of its frame. The engine closes a slower one with an
  # error, and its slot goes to the next. With 5000 a frame of 1 MiB has 80 s in all, one of 16 MiB has 21 minutes (13 kB/s).
  # Time that a fast part saves does not extend the next. Time in which the engine itself does not read does not count.
  # 10..=600000 (ms)
  large_fill_ms: 5000

  # How long a client may leave acknowledgements unread once its socket is full. Meanwhile the engine does not read from it;
  # then it closes the connection with an error, and counts the remaining acknowledgements as acks_undeliverable. A drain
  # waits half of drain.timeout_ms.
  # 1..=600000 (ms)
  ack_wait_ms: 10000

  # Memory of each agent for bytes that were read but not published yet: unfinished frames, and up to 64 KiB a connection of
  # frames that wait for credit. It is allocated at the start. When it is full, further bytes stay in the kernel.
  # 65536..=4294967296 (bytes)
  carry_bytes: 16777216

  # The engine closes a connection that has sent nothing for this time. Subscribers are exempt.
  # 0..=86400000 (ms, 0: never)
  idle_timeout_ms: 0

  # As xdp.max_priority.
  # batch | low | medium | high | critical
  max_priority: critical

# TLS for the TCP port of `listen`: with a certificate it takes TLS clients only. A reload reads the files again, and open connections
# go on; if a file is wrong, the engine keeps what it has. A TCP input has its own `tls`.
tls:
  # The engine's certificate in PEM form, followed by those between it and its authority. null: no TLS.
  # null or an absolute path
  cert_file: null

  # The certificate's private key in PEM form, without a password.
  # null or an absolute path
  key_file: null

  # Certificates of authorities in PEM form. If given, the engine refuses clients without a certificate of one of them.
  # null or an absolute path
  client_ca_file: null

  # The oldest version that clients may use.
  # TLSv1.2 | TLSv1.3
  min_version: TLSv1.3

  # How long a client may take for its handshake.
  # 100..=600000 (ms)
  handshake_timeout_ms: 10000

  # Unfinished handshakes of each TCP agent's clients. For one more, the engine closes the oldest, so that clients that stall cannot keep
  # others out. Each takes up to 64 KiB.
  # 1..=65536 (handshakes)
  max_handshakes: 256

# Identities of clients, for the TCP port and the admin port. docs/access.md shows how to add users. A reload reads the file again and applies it at once,
# also to open connections; whether there is one at all needs a restart.
access:
  # Users with their tokens or certificates, and their rights. `eventstream user` edits the file. null: there are no identities, and
  # every client may do everything.
  # null or an absolute path
  users_file: null

  # Whether clients without an identity may do everything. null: only while there is no users_file, with a warning for each of the two
  # ports that listens beyond loopback. true: always, without a warning. false: never; without a users_file the engine then refuses to
  # listen beyond loopback.
  # null | true | false
  allow_anonymous: null

  # How long a client may take until it has authenticated. Until then the engine keeps some 6 KiB for it at most.
  # 100..=600000 (ms)
  auth_timeout_ms: 10000

  # Failed attempts to authenticate that an address, or an IPv6 network of 64 bits, has within a minute. Further ones are refused unread.
  # 0..=1000000 (attempts a minute, 0: any number)
  max_auth_failures: 100

# Ports whose datagrams or lines are events as they are, without the engine's frames: syslog, flow records, metrics, feeds.
# docs/inputs.md has ready examples. A reload applies changes. Each entry has:
#   udp_port or tcp_port   XDP steers a UDP port like that of `listen`; the kernel socket serves it where XDP does not.
#   format                 datagram: each is an event, without a copy. lines: each line is one. Empty lines are none.
#   framing                TCP only: auto (default) | newline | nul | octet_count. See docs/tcp-inputs.md.
#   tls                    TCP only: the keys of `tls`, with min_version 1.2 by default
#   proxies                TCP only: networks whose connections start with a PROXY protocol header
#   topic                  may contain {source} (the sender's address), {port} and {input}. At most 255 bytes in the end.
#   priority               medium unless given: batch | low | medium | high | critical
#   id                     drops copies within dedup.window_ms: {at: 4, bytes: 8} compares that field of the payload,
#                          `payload` all of it. Inputs with the same `topic` share their ids. The group may also have:
#                            scope     topic (default) | sender: each sender address has its own ids
#                            sequence  auto (default) | big_endian | little_endian | decimal | off: how to read the field as a
#                                      sequence number, whose gaps are reported
#                            reset     true: a number that is reused after a sequence reset is not a duplicate
#                            payload   true: instead of `at` and `bytes`. docs/feeds.md explains all of these.
#   address                where to listen, if not at the address of `listen`. The kernel socket alone serves such an input.
#   multicast_groups       groups to join for it. Inputs with different groups may share a port: see docs/multicast.md.
#   multicast_sources      receive the groups only from these senders (source-specific multicast)
#   multicast_interface    where to join them; by default the interface of `address`, xdp.interface, or that of the group's route
#   allow                  networks that may send to its port, like udp.allow: [10.0.0.0/8, 'fd00::/8']
#   name                   for {input}, reports and metrics; udp-514 unless given
# up to 64 inputs
inputs: []

# Largest sizes. A frame above them is malformed, and counted as such.
limits:
  # The largest value of a frame's length field. One UDP datagram holds less. The spill pools and both parts of the dead letter
  # queue must have room for two such frames.
  # 64..=16777216 (bytes)
  frame_bytes: 1048576

  # The longest topic.
  # 1..=65535 (bytes)
  topic_bytes: 255

# The rings between the stages. They absorb bursts. Depths from 2 Ki to 64 Ki made no difference in speed on one machine, and cost
# up to 8 % on another with smaller caches.
queues:
  # Each ingest agent's ring to its dispatcher.
  # a power of two in 512..=4194304 (events)
  mpsc_depth: 65536

  # Each ring from a dispatcher to a worker. Half of it is for TCP: the agents share that many credits, the number of their
  # events that may be accepted and not finished. At least 8 for each agent. One class may hold a quarter of an agent's
  # credits.
  # a power of two in 64..=1048576 (events)
  spsc_depth: 16384

# Dispatchers, each with a queue and a fixed set of sources of its own. One keeps up with several NIC queues.
# 1..=8 (dispatchers)
dispatchers: 1

# Topics with a fixed class. All others take their class from each event's priority. Can be reloaded.
#   name      the topic
#   class     realtime | transactional | batch; or instead
#   priority  batch | low | medium | high | critical: the class that this priority leads to
#   dedup     true | false; default: as dedup.classes says
#   order     relaxed (default): the topic's later events overtake one that waits for a retry. strict: they wait for it, and take
#             room in the retry queue
#   window    for class batch: any of max_events, max_bytes and max_ms; the rest is as under `batch`. At most 30 different ones
# For example
#   - {name: sensor/temp, class: realtime}
#   - {name: orders/new, class: transactional, dedup: true, order: strict}
#   - {name: clicks, class: batch, window: {max_events: 1000, max_ms: 500}}
# up to 1000000 topics
topics: []

# Windows: events of a batch topic that the handler gets together. A window closes at the first of three limits. Its events are
# copied to memory of its own, which is allocated only if some topic has windows. Topics without an entry share windows by their
# hash.
batch:
  # Events in a window. 1 means no windows: the handler gets events one by one, without a copy, which is the fastest for
  # handlers that gain nothing from many at once.
  # 1..=65536 (events)
  max_events: 1

  # Bytes of the frames in a window. With windows, at most half of memory_bytes.
  # 1024..=1073741824 (bytes)
  max_bytes: 1048576

  # How long a window stays open after its first event, and so the longest delay that it causes.
  # 1..=3600000 (ms)
  max_ms: 100

  # Window memory of each batch worker, with a place for one event in every 128 bytes. When it is full, the engine closes the
  # window that would be due next.
  # 262144..=4294967296 (bytes)
  memory_bytes: 8388608

  # Windows of each batch worker, open or waiting for a retry. For one more, the engine closes the window that would be due next.
  # a power of two in 16..=65536 (windows)
  windows: 1024

# Workers of each class. Events with the same topic, class and source always go to the same worker.
workers:
  # Handle events at once; no retries, no log.
  # 1..=16 (workers)
  realtime: 1

  # Deduplicate, handle with retries, log.
  # 1..=16 (workers)
  transactional: 1

  # Handle with retries, one by one or in windows; log.
  # 1..=16 (workers)
  batch: 1

  # A worker that has events and finishes none for this time counts as stalled.
  # 10..=600000 (ms)
  stall_ms: 1000

# Retries in the transactional and batch workers.
retry:
  # Calls of the handler for one event, the first included. After the last one fails, the event is dead-lettered.
  # 1..=100 (attempts)
  max_attempts: 3

  # Pause before the second attempt. It doubles with each further attempt.
  # 1..=60000 (ms)
  backoff_initial_ms: 10

  # The longest pause.
  # 1..=3600000 (ms)
  backoff_max_ms: 1000

  # Events of one worker that wait for their next attempt, or in a topic of strict order behind one that does. One more is
  # dead-lettered as retry_overflow.
  # a power of two in 16..=65536 (events)
  queue_depth: 1024

# Memory for copies of events whose worker holds its share of a frame pool. When it is full too, datagram events wait
# (control.burst_ms) or are dead-lettered as link_full. TCP events stay in their slots, and the engine stops reading events of that class; only those for a
# stalled worker are dead-lettered.
spill:
  # Bytes for each class, at least two frames of limits.frame_bytes.
  # 65536..=4294967296 (bytes)
  bytes_per_class: 4194304

# Deduplication by event id. Events without an id are never duplicates.
dedup:
  # How long an id is remembered, unless the table fills: then a gauge says how long it really is.
  # 1..=86400000 (ms)
  window_ms: 60000

  # Ids in the table. It covers the whole window up to capacity / window new ids a second, here 17 thousand.
  # a power of two in 1024..=268435456 (ids)
  capacity: 1048576

  # Deduplicated classes. A topic's own `dedup` takes precedence.
  # up to 3 classes
  classes: [transactional]

  # Where a client's id must be unique. global: among all events. topic: among those of its topic, so that a user cannot suppress events
  # of topics that it may not publish to. null: global, with a warning if there are users. Inputs keep their own scope.
  # null | global | topic
  scope: null

# For ids made of an 8-byte producer number and an 8-byte sequence: counts missing, late and repeated sequences.
gap_tracking:
  # Off by default: ids made in another way would be counted as gaps.
  # true | false
  enabled: false

  # Producers that are followed at once. For one more, the engine forgets the one that has been silent longest.
  # a power of two in 64..=1048576 (producers)
  producers: 4096

# The dead letter queue. Failed and shed events have room of their own, so that a flood of one does not push out the other. When
# the room is full, the engine evicts the oldest and counts them.
dlq:
  # For events that failed: rejected, or out of retries.
  # 65536..=68719476736 (bytes)
  failed_memory_bytes: 8388608

  # For events that were shed: by state, or because their worker had no room.
  # 65536..=68719476736 (bytes)
  shed_memory_bytes: 8388608

  # With storage.directory the letters are on disk instead: bytes for failed events, including the room that is reserved for a
  # full disk. At least eight frames of limits.frame_bytes.
  # 1048576..=1125899906842624 (bytes)
  failed_disk_bytes: 1073741824

  # The same for events that were shed.
  # 1048576..=1125899906842624 (bytes)
  shed_disk_bytes: 1073741824

  # The highest rate at which shed events are kept. Beyond it they are lost, and counted: copying them must not cost the CPU time
  # that shedding is to save.
  # 0..=68719476736 (bytes/s)
  shed_bytes_per_s: 67108864

# The data directory: the event log with all transactional and batch events, the dead letters, and positions of durable
# subscriptions.
storage:
  # The data directory. null: nothing is kept on disk. Only one engine can use it at a time.
  # null or an absolute path
  directory: null

  # When records are synced to disk. always: at once, together with all others written by then. every: fsync_every_ms after the
  # first record that is not synced, and sooner when many wait or the engine drains. never: the kernel decides, and a crash of
  # the machine costs an unknown number of events. With `always` the engine fills the next segment's file with zeros ahead of time,
  # which makes each sync faster but writes every byte twice and takes room for one more segment.
  # always | every | never
  fsync: every

  # The interval of `every`.
  # 1..=60000 (ms)
  fsync_every_ms: 5

  # Largest size of a segment file. Segments are deleted whole. At least two frames of limits.frame_bytes.
  # 1048576..=4294967296 (bytes)
  segment_bytes: 134217728

  # Memory of each stream for records that are not durable yet; the engine takes up to twice as much. At least two frames of
  # limits.frame_bytes.
  # 1048576..=4294967296 (bytes)
  buffer_bytes: 33554432

  # Largest size of a stream; beyond it the engine deletes the oldest segments. At least two segments.
  # 2097152..=1125899906842624 (bytes)
  retention_bytes: 10737418240

  # The engine deletes a segment when its last record is older than this, by a clock that does not follow steps of the system
  # clock. At least dedup.window_ms. It applies to the replicated stream only if your file sets it.
  # 0..=315360000000 (ms, 0: never)
  retention_age_ms: 604800000

  # When the disk has less free space than this, the engine deletes the oldest segments of all streams, whatever their size and
  # age. `eventstream doctor` suggests a value.
  # 0..=1125899906842624 (bytes, 0: off)
  min_free_bytes: 0

  # Streams for some topics, with offsets, syncs and retention of their own. Each has a name, its topics (`+` stands for one level,
  # `#` for the rest), and optionally fsync, fsync_every_ms, retention_bytes and retention_age_ms in place of those above. A
  # topic goes to the first stream that matches, otherwise to the stream `default`.
  #   - {name: orders, topics: ['orders/#'], fsync: always}
  # up to 64 streams
  streams: []

# Topics that several engines keep together: what their publishers are told to be replicated survives the loss of a host. docs/cluster.md
# says how to begin. Nodes that differ in the topics, the stream, `dedup` or `limits` refuse each other.
cluster:
  # Filters of the topics. Their events are logged and deduplicated whatever their priority is.
  # up to 256 topic filters
  topics: []

  # Which of `nodes` this host is.
  # null or 1..=65535 (id of a node)
  node: null

  # The first members, the same list on each: three, or five to survive the loss of two. An id belongs to one data directory for ever.
  # Later, an entry overrides the address that its node joined with. For example {id: 1, address: 10.0.0.1:7400}
  # up to 7 nodes
  nodes: []

  # Where to listen for the other nodes, if not at this host's own address in `nodes`.
  # null or an address with a port, such as 10.0.0.1:7400
  listen: null

  # The stream's name for subscribers.
  # the name of a stream
  stream: replicated

  # The oldest segments are deleted above this, but none that has events within dedup.window_ms.
  # 2097152..=1125899906842624 (bytes)
  retention_bytes: 10737418240

  # Memory for events that the leader has not answered yet. When it is full, TCP clients wait, and datagrams become dead letters.
  # 1048576..=4294967296 (bytes)
  buffer_bytes: 67108864

  # A node that hears nothing of a leader for this time, or up to twice as long, stands for election.
  # 100..=60000 (ms)
  election_timeout_ms: 1000

  # TLS between the nodes. Without it, whatever reaches the port can change the stream: then only the nodes may reach it.
  # A reload reads the files again.
  tls:
    # This node's certificate in PEM form, for the host in its address.
    # null or an absolute path
    cert_file: null

    # The certificate's private key in PEM form, without a password.
    # null or an absolute path
    key_file: null

    # The authority that has signed the certificates of all nodes, and of nothing else.
    # null or an absolute path
    ca_file: null

# Subscriptions to events, over TCP.
subscriptions:
  # Subscriptions of one connection.
  # 1..=1000000 (subscriptions)
  per_connection: 1024

  # Bytes that may wait for one connection that does not read. Beyond them the engine drops and counts live events, or closes the
  # connection, as its subscription says. It reads logged events from the log again.
  # 65536..=1073741824 (bytes)
  backlog_bytes: 4194304

  # Durable subscriptions and groups. Their positions are in one file, which the engine writes whole after changes.
  # 1..=65536 (names)
  names: 1024

# Which agents share which thread. The agents are xdp-N (one a steered queue), udp-N, tcp-N, dispatcher-N, realtime-N,
# transactional-N, batch-N and dead-letter. configs/dedicated.yaml is an example of an explicit layout.
layout:
  # shared: one thread, or one for each CPU in `cpus`. dedicated: a thread and CPU for each agent; the engine refuses to start
  # with too few. explicit: as `runners` says. auto: dedicated if there are enough cores, otherwise agents share cores by stage.
  # `eventstream topology` shows the result; docs/deploying.md says which CPUs are chosen.
  # auto | shared | dedicated | explicit
  mode: auto

  # CPUs for the data path; empty: all that the process may run on.
  # up to 256 CPU numbers
  cpus: []

  # NUMA node of the interface: its UMEM is allocated there, and its readers run there. null: as the firmware says.
  # null or 0..=1023 (NUMA node)
  numa_node: null

  # CPUs for the interface's NAPI threads, in the order of the queues; with fewer CPUs than queues they repeat. If any are given,
  # the kernel polls the interface in threads (/sys/class/net/IFACE/threaded) until the engine ends. No spinning thread may
  # share such a CPU. Empty: no change; the kernel usually polls in softirqs on the interrupt's CPU, and for veth on the sender's.
  # up to 256 CPU numbers
  napi_cpus: []

  # What a thread does when its agents have no work. busy_spin has the lowest latency and takes the whole CPU. backoff spins,
  # yields, then blocks until woken. auto: busy_spin where mode dedicated or explicit gives the thread a CPU of its own, backoff
  # elsewhere.
  # auto | busy_spin | yield | backoff
  idle: auto

  # How often an agent whose poll is a system call is polled while others on its thread are busy. An empty poll costs up
  # to 0.4 us: at 50 us that is about 1 % of a CPU.
  # 1..=10000 (us)
  poll_interval_us: 50

  # The threads of mode explicit. Each has a name, the cpu to pin it to (null: not pinned), optionally its own idle, and agents by
  # name. `xdp-*` stands for all agents of a kind, `*` for all that no other runner names.
  #   - {name: rx0, cpu: 2, idle: busy_spin, agents: [xdp-0]}
  # up to 256 runners
  runners: []

# The control plane: when events are shed, and how an operator reaches the engine.
control:
  # The operator's socket. null: /run/eventstream/control.sock; without the right to write there, below $XDG_RUNTIME_DIR, or
  # without a session below /tmp/runtime-UID.
  # null or an absolute path
  socket: null

  # How often the engine compares its measurements with the thresholds.
  # 10..=10000 (ms)
  evaluate_ms: 100

  # The shortest time in a state before a milder one may follow.
  # 0..=600000 (ms)
  dwell_ms: 1000

  # A burst of datagrams waits in the socket buffer or the RX ring while its worker is making progress. This is how long it may block
  # events of other classes or priorities in the same buffer or ring. It is also how long queue depth, pool use or latency must stay
  # above a threshold before the engine sheds. When the kernel drops datagrams that were waiting, both times end at once.
  # 0..=600000 (ms, 0: datagrams never wait)
  burst_ms: 5000

  # The engine leaves a state that sheds only if the busiest data thread, with the shed events added to its load, would be busy for at
  # most this share of its time. Queues cannot tell, because they are short while events are shed. After 60 dwell times the
  # engine tries anyway.
  # 0..=100 (percent, 0: not looked at)
  readmit_percent: 80

  # State DROPPING: datagram events of batch and low priority go to the dead letter queue. The engine enters the state when one
  # measurement reaches its `enter`, and leaves it when all are at or below their `leave`, which is always less. `off` ignores a
  # measurement.
  dropping:
    # Fill of the fullest queue between two stages.
    queue_depth_percent:
      # Above what bursts reach in ordinary load.
      # 0..=100 (percent)
      enter: 75
      # Well below, so that the state does not flap.
      # 0..=100 (percent)
      leave: 50
    # Share of a frame pool's slots that events in flight hold, in the fullest pool.
    pool_used_percent:
      # A pool without free slots loses packets.
      # 0..=100 (percent)
      enter: 90
      # As above.
      # 0..=100 (percent)
      leave: 75
    # Time from arrival to the handler for the events that a worker took last, at the slowest worker. An idle worker counts as 0.
    worker_latency_ms:
      # Far above what scheduling alone costs on a busy machine.
      # 0..=3600000 (ms)
      enter: 100
      # As above.
      # 0..=3600000 (ms)
      leave: 50
    # Events that were lost, or dead-lettered as `link_full`, per million accepted in the interval. Shed events do not count, and
    # neither do datagrams that the kernel dropped.
    loss_per_million:
      # Some loss at the ceiling is ordinary, a tenth is overload.
      # 0..=1000000 (per million)
      enter: 100000
      # As above.
      # 0..=1000000 (per million)
      leave: 10000

  # State EMERGENCY: of datagram events only critical ones are processed. Each `enter` is above that of dropping.
  emergency:
    # As under dropping.
    queue_depth_percent:
      # Nearly full in spite of dropping.
      # 0..=100 (percent)
      enter: 95
      # As under dropping.
      # 0..=100 (percent)
      leave: 80
    # As under dropping.
    pool_used_percent:
      # Nearly empty in spite of dropping.
      # 0..=100 (percent)
      enter: 98
      # As under dropping.
      # 0..=100 (percent)
      leave: 90
    # As under dropping.
    worker_latency_ms:
      # Events are seconds old.
      # 0..=3600000 (ms)
      enter: 2000
      # As under dropping.
      # 0..=3600000 (ms)
      leave: 1000
    # As under dropping.
    loss_per_million:
      # Half of the accepted events find no room.
      # 0..=1000000 (per million)
      enter: 500000
      # As under dropping.
      # 0..=1000000 (per million)
      leave: 200000

# HTTP for metrics, health and the live ledger.
admin:
  # Whether the engine serves HTTP.
  # true | false
  enabled: true

  # Local by default. With `access.users_file` clients need a token and the right to what they ask for.
  # IPv4 or IPv6 address
  address: 127.0.0.1

  # TCP port.
  # 0..=65535 (port, 0: any free one)
  port: 8080

  # Names under which a reverse proxy serves this port. On loopback, without users and TLS, the engine refuses requests whose Host header
  # is not localhost, an IP address or one of these.
  # up to 64 host names
  hosts: []

  # TLS for this port. The keys are those of the section `tls` above.
  tls:
    # The engine's certificate in PEM form, followed by those between it and its authority. null: no TLS.
    # null or an absolute path
    cert_file: null

    # The certificate's private key in PEM form, without a password.
    # null or an absolute path
    key_file: null

    # Certificates of authorities in PEM form. If given, the engine refuses clients without a certificate of one of them.
    # null or an absolute path
    client_ca_file: null

    # The oldest version that clients may use.
    # TLSv1.2 | TLSv1.3
    min_version: TLSv1.3

    # How long a client may take for its handshake.
    # 100..=600000 (ms)
    handshake_timeout_ms: 10000

    # Unfinished handshakes. For one more, the engine closes the oldest.
    # 1..=65536 (handshakes)
    max_handshakes: 256

# Ending: the engine takes in nothing new, and finishes the events in flight.
drain:
  # The longest drain. Events that are still in flight then are reported as such. The engine stops waiting for an event log that
  # cannot be written after a third of this time.
  # 100..=600000 (ms)
  timeout_ms: 5000

# Messages on standard error. The engine never logs single events.
log:
  # The least severe message that is logged, for all modules and for single ones: `info, ingest=debug`.
  # error | warn | info | debug | trace, then any MODULE=LEVEL; modules: access, cluster, engine, ingest, nic, run, runtime, storage, subscribe, tls, topology, trace
  level: info

  # Lines for people, or an object a line for programs.
  # text | json
  format: text

# Rights of the process, once everything is open. docs/access.md says which it keeps. A program that embeds the engine keeps its own.
process:
  # The user to run as, for an engine that root starts: the process changes to it, and to its groups, before it opens any file. The
  # user needs access to the data directory, the configuration, the certificates and the file for --report. null: nothing changes.
  # null or a user's name or number in quotes
  user: null

  # Whether the process gives up system calls that the engine never makes, such as ptrace and mount. Before Linux 5.16 the kernel also
  # turns off speculative execution past stores for it, which can cost speed.
  # true | false
  filter_system_calls: true

# The way of single events through the stages, as spans of OpenTelemetry.
tracing:
  # Where a collector takes OTLP over HTTP. null: no event is traced.
  # null or an address such as http://127.0.0.1:4318
  endpoint: null

  # Events that are traced on the way from a dispatcher to a worker, at most.
  # 1..=1000 (events a second)
  events_per_s: 10
