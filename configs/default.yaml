# yaml-language-server: $schema=schemas/eventstream.json
# This file lists every configuration key with its default value. Your own file needs only the keys that you change.
# The last line of each comment gives the allowed values. Unknown keys and invalid values are errors, reported with the
# file, line and column. To check a file and print the resulting agents, queues, CPUs and memory without starting the
# engine, run `eventstream run --check-config --config FILE`.
#
# Numbers can contain underscores, as in 1_000_000. Sizes and durations can have a unit, such as 10GiB or 7d.
# ${NAME} in a value expands to an environment variable. Write $${ for a literal ${.
#
# docs/reference/engine.md also describes the keys within lists, such as `inputs`.
# Generated from the declarations in engine/foundation/config/src by its tests. Change the text below there.

# Addresses and ports for events in the engine's own protocol. For syslog and other formats, see `inputs`.
listen:
  # Address of listen.udp_port, and of UDP inputs without their own. `auto` means `::`, which accepts IPv6 and IPv4;
  # `0.0.0.0` accepts only IPv4. XDP steers the same addresses, except loopback and those on which another socket has
  # bound the port.
  # auto | an IPv4 or IPv6 address
  udp_address: auto

  # UDP port, used by both XDP and the kernel socket. `auto` means 8082. udp.allow decides who may send.
  # auto | 0..=65535 (port, 0: any free port)
  udp_port: auto

  # Address of the TCP listener. The default is loopback, because TCP clients can read events as well as publish them.
  # an IPv4 or IPv6 address
  tcp_address: 127.0.0.1

  # TCP port for publishers and subscribers.
  # 0..=65535 (port, 0: any free port)
  tcp_port: 8081

# Receives UDP through AF_XDP, bypassing the kernel's network stack. Firewall rules and tcpdump do not see these
# datagrams.
xdp:
  # Network interface to receive from with XDP, or a list such as `[eth0, eth1]`. The other keys of this section apply
  # to each interface, and each enforces udp.rate_per_source separately. For a bond, the engine uses its members, so do
  # not list those. null turns XDP off, so that only the kernel socket is used.
  # null | the name of a network interface | a list of up to 8 interfaces, each the name of a network interface
  interface: null

  # Receive queues of each interface that get an AF_XDP socket. Datagrams on other queues, and on those above 255, go to
  # the kernel socket.
  # all | a list of up to 256 queues, each 0..=1023 (receive queue)
  queues: all

  # Slowest acceptable XDP mode. The engine does not start unless every queue supports it. With `any`, each queue uses
  # the fastest mode available, and the engine prints the mode and the reason at startup.
  # any | native | zerocopy
  require: any

  # Where to attach the XDP program: in the driver (native) or in the kernel's generic hook (generic). auto tries the
  # driver first, unless it is known to lose packets with a native program.
  # auto | native | generic
  mode: auto

  # Whether to use zero-copy mode if the driver supports it. In that mode, all of the host's traffic on a queue passes
  # through the engine's frames, and a restart resets the queue. `false` avoids that, at the cost of a copy per packet.
  # ena and gve reset the whole NIC for each queue, so they also need `require: zerocopy`.
  # true | false
  zero_copy: true

  # Whether the data threads run the NIC's driver themselves, with its interrupts masked (preferred busy polling). The
  # engine sets the interface's napi_defer_hard_irqs and gro_flush_timeout if they are 0, and restores them on exit.
  # true | false
  busy_poll: false

  # Maximum number of packets that the driver handles per busy poll.
  # 1..=1024 (packets)
  busy_poll_budget: 64

  # Whether to receive a packet in several UMEM frames if the interface's MTU exceeds one frame. With `false`, such
  # packets go to the kernel socket, and most drivers refuse native XDP at an MTU of 9000.
  # true | false
  multi_buffer: true

  # Size of one UMEM frame. The kernel reserves 256 bytes, so 2048 holds packets of up to 1792 bytes, which is enough
  # for an MTU of 1500. For larger packets, see multi_buffer. With `frames: auto`, the engine uses 4096 if the driver
  # needs that for zero-copy mode. With a number of frames, it uses copy mode instead.
  # a power of two in 2048..=4096 (bytes)
  frame_bytes: 2048

  # Number of UMEM frames per queue, and the size of the queue's fill ring. With `auto`, the queues divide 256 MiB, and
  # get up to 32768 frames each. To give each 8192, they use up to 1 GiB or an eighth of the host's memory. They stay
  # within an eighth of the cgroup's memory limit. More frames absorb longer bursts, but can lower the peak packet rate.
  # auto | a power of two in 64..=1048576 (frames)
  frames: auto

  # Size of each queue's RX ring, at most `frames`. `auto` makes it as large as possible, so that the queue absorbs the
  # longest possible pause in reading. In zero-copy mode, the ring is at most half of `frames`.
  # auto | a power of two in 64..=65536 (descriptors)
  rx_ring: auto

  # Whether XDP verifies UDP checksums. `always` drops datagrams with a bad checksum. `auto` passes them to the kernel,
  # which drops them too, but accepts a checksum that a local sender has left incomplete. On veth, virtio, tap and Xen
  # devices, `auto` accepts those in XDP.
  # auto | always | never
  verify_udp_checksum: auto

  # Multicast groups to join on every interface in `interface`, so a datagram that arrives on two of them is received
  # twice. They apply to listen.udp_port, and to inputs that have neither their own groups nor their own address.
  # a list of up to 256 multicast addresses, each a string
  multicast_groups: []

  # Maximum priority of events received through XDP. Higher priorities are lowered to this value.
  # batch | low | medium | high | critical
  max_priority: critical

# The kernel UDP socket. It is always open, and receives fragments, datagrams on queues that are not steered, and all
# datagrams if XDP is off.
udp:
  # Networks that may send to listen.udp_port, through either XDP or the kernel socket. They can publish to any topic.
  # `auto` means loopback only, or `all` while the option --iface is given and there are no users or inputs. A list
  # admits local senders only if it includes 127.0.0.0/8 or ::1. Other datagrams are dropped and counted as
  # `source_refused`. This list and those under `inputs` can have 1024 entries in total.
  # Can be reloaded.
  # auto | none | all | a list of up to 1024 networks, each a string
  allow: auto

  # Whether a steady sender to listen.udp_port that stops becomes a finding. Turn it off if senders come and go.
  # Can be reloaded.
  # true | false
  report_silence: true

  # Rate limit for each sender address, across all UDP ports, so that one sender cannot starve the others. Excess
  # datagrams are dropped and counted as `source_over_rate`.
  # 0..=10000000 (datagrams per second, 0: unlimited)
  rate_per_source: 0

  # Number of datagrams that an address may send in one burst before the rate limit applies.
  # 0..=10000000 (datagrams, 0: one second's worth)
  burst_per_source: 0

  # Number of sockets on each port (SO_REUSEPORT), each with its own agent. With `auto`, inputs get one socket per two
  # cores, up to 4: see docs/sizing.md. A statsd or multicast input always has one, and the first socket handles all
  # broadcast datagrams.
  # auto | 1..=64 (sockets)
  sockets: auto

  # How an input's datagrams are spread over its sockets. `address` keeps each host on one socket, and so in order.
  # `port` also spreads the source ports of one host, such as a relay. `auto` means `address`. listen.udp_port always
  # uses `port`.
  # auto | address | port
  spread: auto

  # Maximum number of datagrams per recvmmsg call.
  # 1..=1024 (datagrams)
  batch: 64

  # Whether the kernel coalesces datagrams from one sender into one buffer (UDP_GRO). This is faster, but the kernel
  # counts a dropped buffer as one datagram, so `socket_dropped` becomes a lower bound. `auto` means off, so that every
  # datagram is accounted for.
  # auto | on | off
  gro: auto

  # Receive buffer size of each socket (SO_RCVBUF). Without CAP_NET_ADMIN, the kernel caps it at net.core.rmem_max.
  # Datagrams wait here during a restart, so the systemd service's default is 128 MiB: see docs/restarts.md. Either
  # default shrinks until all sockets fit the first value of net.ipv4.udp_mem, and an eighth of the memory limit.
  # 4096..=1073741824 (bytes)
  receive_buffer_bytes: 8388608

  # Number of slots in each socket's frame pool, at least twice `batch`. Only the parts of a slot that have been written
  # to use physical memory.
  # a power of two in 16..=16384 (slots of 64 KiB)
  slots: 256

  # Maximum priority of events received on the kernel socket. Higher priorities are lowered to this value.
  # batch | low | medium | high | critical
  max_priority: critical

# The TCP server for publishers and subscribers.
tcp:
  # Whether to listen for TCP connections.
  # true | false
  enabled: true

  # Number of agents that share the connections. One agent can serve thousands of connections. If an input uses TCP, the
  # `auto` layout defaults to one for every 8 cores, up to 4, unless there is a memory limit. Inputs get as many threads
  # for TLS.
  # 1..=16 (agents)
  agents: 1

  # Maximum number of open connections, across all agents. Further connections are closed immediately. Each connection
  # needs a file descriptor, so the engine raises its open file limit as far as it is allowed to.
  # 1..=1000000 (connections)
  max_connections: 16384

  # Maximum number of bytes to read from one connection before moving to the next, so that a fast sender cannot starve
  # the others.
  # 4096..=16777216 (bytes)
  connection_budget_bytes: 65536

  # Number of slots in each agent's frame pool. Idle connections use none. Each class can hold a quarter of the slots,
  # divided evenly among its workers, and each worker needs at least four. While a worker holds its full share, the
  # engine stops reading connections whose next frame is in that worker's class.
  # a power of two in 16..=16384 (slots of 64 KiB)
  slots: 256

  # Number of frames larger than 64 KiB that each agent can have in progress. Each needs a slot of limits.frame_bytes.
  # With 3 or more, one slot is reserved for each class that holds none. 0 is allowed only if limits.frame_bytes is at
  # most 64 KiB. Large slots can use up to 4 GiB in total.
  # 0..=1024 (slots)
  large_slots: 8

  # How long a connection waits for a large slot before the engine closes it with an error. Keep this above
  # large_fill_ms, so that a stalled connection loses its slot before the waiting connections time out.
  # 1..=60000 (ms)
  large_wait_ms: 10000

  # Time limit for receiving each 64 KiB of a large frame. The engine closes a slower connection with an error, and
  # frees its slot. At 5000 (13 kB/s), a 1 MiB frame can take 80 s, and a 16 MiB frame 21 minutes. Unused time does not
  # carry over to the next 64 KiB. The timer pauses while the engine is not reading.
  # 10..=600000 (ms)
  large_fill_ms: 5000

  # How long a client may leave acknowledgements unread once its socket buffer is full. The engine stops reading from
  # the client during this time. It then closes the connection with an error, and counts the unsent acknowledgements as
  # acks_undeliverable. During a graceful shutdown, the limit is half of drain.timeout_ms.
  # 1..=600000 (ms)
  ack_wait_ms: 10000

  # Size of each agent's buffer for data that has been read but not yet published: incomplete frames, and up to 64 KiB
  # per connection of frames that are waiting for credit. It is allocated at startup. When it is full, further data
  # stays in the kernel.
  # 65536..=4294967296 (bytes)
  carry_bytes: 16777216

  # The engine closes connections that have sent nothing for this long. Subscribers are exempt.
  # 0..=86400000 (ms, 0: never)
  idle_timeout_ms: 0

  # Maximum priority of events received over TCP. Higher priorities are lowered to this value.
  # batch | low | medium | high | critical
  max_priority: critical

# TLS for listen.tcp_port. If you set a certificate, the port accepts only TLS connections. A reload rereads the files
# without closing connections, and keeps the current certificate if a file is invalid. Each TCP input has its own `tls`.
# Can be reloaded.
tls:
  # PEM file with the engine's certificate, followed by any intermediate certificates. null turns TLS off.
  # null | an absolute path
  cert_file: null

  # PEM file with the certificate's private key, which must not be encrypted.
  # null | an absolute path
  key_file: null

  # PEM file with CA certificates. If set, clients must present a certificate signed by one of these CAs.
  # null | an absolute path
  client_ca_file: null

  # Minimum TLS version that clients may use.
  # TLSv1.2 | TLSv1.3
  min_version: TLSv1.3

  # Time limit for a client to complete the TLS handshake.
  # 100..=600000 (ms)
  handshake_timeout_ms: 10000

  # Maximum number of handshakes in progress per TCP agent. At the limit, the engine closes the oldest, so that stalled
  # clients cannot lock others out. Each handshake uses up to 64 KiB.
  # 1..=65536 (handshakes)
  max_handshakes: 256

# Authentication and permissions for the TCP port and the admin port. See docs/access.md. A reload rereads the users
# file and applies it immediately, even to open connections. Turning the users file on or off needs a restart, and so
# does turning allow_anonymous off without users.
# Can be reloaded.
access:
  # File that lists users with their tokens or certificates and their permissions. Edit it with `eventstream user`. null
  # turns authentication off, so that only clients on this host are served.
  # null | an absolute path
  users_file: null

  # Whether an engine without a users_file gives every client full access. null: any local account may publish over TCP,
  # but only root, the engine's user and its bridges, and members of the engine's group or of eventstream-readers may
  # read events or use the gateway's `serve`. Other hosts get only totals and health. true: any client may publish and
  # read, but the admin port still shows other hosts no event data. With a users_file, true has no effect, and fails
  # `eventstream check`. false: like null, but the engine refuses to listen beyond loopback without a users_file, and
  # ignores the user `anonymous` with one.
  # null | true | false
  allow_anonymous: null

  # Time limit for a client to authenticate. Until it does, the engine uses at most about 6 KiB for it.
  # 100..=600000 (ms)
  auth_timeout_ms: 10000

  # Maximum number of failed authentication attempts per minute from one address or IPv6 /64 network. Further attempts
  # are rejected without being checked.
  # 0..=1000000 (attempts per minute, 0: unlimited)
  max_auth_failures: 100

# Ports that turn raw datagrams or lines into events, for syslog, flow records, metrics and feeds. See docs/inputs.md
# for examples.
# Can be reloaded.
# Keys: name, udp_port, tcp_port, address, format, topic, key, priority, id, multicast_groups, multicast_sources,
# multicast_interface, allow, copy_to, report_silence, framing, repeat_header, tls, proxies, decode, extract, lookup,
# where, keep, summaries, encoding, time_zone, time_zones, raw, invalid, elements, default_sampling_rate,
# default_sampling_rates, override_sampling_rate, correct_clocks, mark_copies, mark_doubts, external, max_exporters,
# max_templates, max_held_bytes, max_flows, flush, max_series, max_values, percentiles, dialect, statistics,
# with_sender, repeat_idle, prometheus.
# a list of up to 64 inputs
inputs: []

# Outputs, each of which writes the stored events of some topics to files or to another system. They need the binary
# eventstream-gateway. See docs/bridges.md, and docs/reference/gateway-bridge.md for their keys.
# Can be reloaded.
# a list of bridges
# bridges:

# The keys `engine`, `status`, `log` and `snmp` of the process that runs the bridges. Its address for the engine
# defaults to that under `listen`.
# Can be reloaded.
# a mapping
# gateway:

# The settings of an application that is built on the engine; see docs/embedding.md. The `eventstream` binary ignores
# them.
# the application's settings
# application:

# Size limits. A frame that exceeds them is counted as malformed.
limits:
  # Maximum value of a frame's length field. Over UDP, the datagram size is the tighter limit. The spill pools and both
  # parts of the dead letter queue must each be able to hold two frames of this size.
  # 64..=16777216 (bytes)
  frame_bytes: 1048576

  # Maximum length of a topic.
  # 1..=65535 (bytes)
  topic_bytes: 255

# Capacity of the rings between stages. Deeper rings absorb longer bursts, but can be slower on CPUs with small caches.
queues:
  # Capacity of the ring from each ingest agent to its dispatcher.
  # a power of two in 512..=4194304 (events)
  mpsc_depth: 65536

  # Capacity of each ring from a dispatcher to a worker. Half of this number is divided among the TCP agents as credits,
  # which limit the TCP events in flight. Each agent needs at least 8 credits, and one class can hold a quarter of an
  # agent's credits.
  # a power of two in 64..=1048576 (events)
  spsc_depth: 16384

# Number of dispatchers. Each has its own queue and a fixed set of sources. More than one excludes layout.shards, which
# is usually faster.
# 1..=8 (dispatchers)
dispatchers: 1

# Topics with a fixed class, such as `{name: orders/new, class: transactional, order: strict}`. For all other topics,
# each event's priority determines its class.
# Can be reloaded.
# Keys: name, class, priority, dedup, order, window.
# a list of up to 1000000 topics
topics: []

# Windows, which pass several batch events to the handler in one call. A window closes when it reaches max_events,
# max_bytes or max_ms. Events are copied to window memory, which is allocated only if some topic uses windows. Topics
# that are not listed under `topics` are hashed to shared windows.
batch:
  # Maximum number of events in a window. 1 turns windows off: the handler receives events one at a time, without a
  # copy, which is fastest unless the handler benefits from batching.
  # 1..=65536 (events)
  max_events: 1

  # Maximum total size of the frames in a window. If windows are on, this must be at most half of memory_bytes.
  # 1024..=1073741824 (bytes)
  max_bytes: 1048576

  # Maximum time that a window stays open after its first event. This bounds the delay that windows add.
  # 1..=3600000 (ms)
  max_ms: 100

  # Window memory per batch worker. It holds at most one event per 128 bytes. When it is full, the engine closes the
  # window that is due next.
  # 262144..=4294967296 (bytes)
  memory_bytes: 8388608

  # Maximum number of windows per batch worker that are open or waiting for a retry. At the limit, the engine closes the
  # window that is due next.
  # a power of two in 16..=65536 (windows)
  windows: 1024

# Number of workers for each class. Events with the same topic, class and source always go to the same worker.
workers:
  # Realtime workers handle events immediately, and do not retry them or write them to the event log.
  # 1..=16 (workers)
  realtime: 1

  # Transactional workers deduplicate events, handle them with retries, and write them to the event log.
  # 1..=16 (workers)
  transactional: 1

  # Batch workers handle events singly or in windows, with retries, and write them to the event log.
  # 1..=16 (workers)
  batch: 1

  # A worker counts as stalled if it has events but completes none for this long.
  # 10..=600000 (ms)
  stall_ms: 1000

# Retries in the transactional and batch workers.
retry:
  # Maximum number of handler calls per event, including the first. If they all fail, the event is dead-lettered.
  # 1..=100 (attempts)
  max_attempts: 3

  # Delay before the first retry. It doubles with each further retry.
  # 1..=60000 (ms)
  backoff_initial_ms: 10

  # Maximum delay between attempts.
  # 1..=3600000 (ms)
  backoff_max_ms: 1000

  # Maximum number of events per worker that are waiting for a retry, or are held behind one by strict order. Further
  # events are dead-lettered as retry_overflow.
  # a power of two in 16..=65536 (events)
  queue_depth: 1024

# Spill pools, to which events are copied when their worker already holds its share of a frame pool. When a spill pool
# is full, UDP events wait in the backlog. TCP events stay in their slots, and the engine stops reading events of that
# class. TCP events are dead-lettered only if their worker has stalled.
spill:
  # Size of each class's spill pool, at least twice limits.frame_bytes.
  # 65536..=4294967296 (bytes)
  bytes_per_class: 4194304

# Deduplication by event id. Events without an id are never duplicates.
dedup:
  # How long an id is remembered. It is forgotten at most an eighth of this time later.
  # 1..=86400000 (ms)
  window_ms: 60000

  # Maximum number of ids that follow no counter, such as UUIDs, and separately of producers that count. By default, the
  # former may take a quarter of the memory. At the limit, the oldest ids are forgotten early.
  # null | 1024..=4294967295 (ids)
  capacity: null

  # Classes whose events are deduplicated. A topic's own `dedup` setting takes precedence.
  # a list of up to 3 classes, each realtime | transactional | batch
  classes: [transactional, batch]

  # Scope in which a client's event ids must be unique. topic, or null: for each user and topic. global: across all of
  # them, so that one user can suppress another's events. Inputs have their own scope.
  # null | global | topic
  scope: null

# Counts missing, late and repeated sequence numbers, for event ids that consist of an 8-byte producer number and an
# 8-byte sequence number.
gap_tracking:
  # Whether ids are a producer's number and a counter. The engine then reports gaps, and recognizes a UDP device that
  # has rebooted. Ids that are no counters report no loss. See docs/feeds.md.
  # true | false
  enabled: false

  # Maximum number of producers to track. By default, they may take a sixteenth of the memory. At the limit, the engine
  # forgets those that have been silent longest.
  # null | 64..=4294967295 (producers)
  producers: null

# The dead letter queue. Failed events and shed events have separate limits, so that a flood of one kind cannot evict
# the other. At a limit, the engine evicts the oldest dead letters and counts them.
dlq:
  # Memory for events that were rejected or ran out of retries. Used if storage.directory is not set.
  # 65536..=68719476736 (bytes)
  failed_memory_bytes: 8388608

  # Memory for events that were shed in an overload state, or because their worker had no capacity. Used if
  # storage.directory is not set.
  # 65536..=68719476736 (bytes)
  shed_memory_bytes: 8388608

  # Disk space for failed events if storage.directory is set, including a reserve for when the disk is full. At least
  # eight times limits.frame_bytes.
  # 1048576..=1125899906842624 (bytes)
  failed_disk_bytes: 1073741824

  # Disk space for shed events, with the same rules as failed_disk_bytes.
  # 1048576..=1125899906842624 (bytes)
  shed_disk_bytes: 1073741824

  # Maximum rate at which shed events are stored. Events beyond this rate are counted as lost, because copying them
  # would use the CPU time that shedding is meant to save.
  # 0..=68719476736 (bytes/s)
  shed_bytes_per_s: 67108864

  # Filters for the topics whose dead letters are stored without payloads, and so cannot be replayed. They also cover
  # the undecodable messages of each input that can produce such a topic.
  # Can be reloaded.
  # a list of up to 256 topic filters, each a string
  omit_payloads: []

# On-disk storage for the event log (all transactional and batch events), dead letters, and the positions of durable
# subscriptions.
storage:
  # The data directory. Only one engine can use it at a time. null: nothing is stored on disk.
  # null | an absolute path
  directory: null

  # Maximum size of a segment file, at least twice limits.frame_bytes. Retention deletes whole segments.
  # 1048576..=4294967296 (bytes)
  segment_bytes: 134217728

  # Size of each stream's buffer for records that are not yet durable, at least twice limits.frame_bytes. The engine
  # uses up to twice this much memory.
  # 1048576..=4294967296 (bytes)
  buffer_bytes: 33554432

  # When the disk has less free space than this, the engine deletes the oldest segments across all streams, regardless
  # of the other retention limits. `eventstream doctor` suggests a value.
  # Can be reloaded.
  # 0..=1125899906842624 (bytes, 0: off)
  min_free_bytes: 0

  # Compression of the event log: large batches before they are written, and all other events once their segment is
  # closed.
  # zstd | none
  compression: zstd

  # With compression, the engine closes a segment this long after its first event, once it has at least 1 MiB.
  # 100..=31536000000 (ms)
  compress_after_ms: 600000

  # Number of threads that encode the blocks of a busy stream. The automatic number is half of the CPUs without a data
  # thread, from 1 to 16, and at most one per GiB of a memory limit. Up to four more decode blocks for a subscriber that
  # is far behind.
  # 0..=64 (threads, 0: automatic)
  threads: 0

  # Rate at which the engine reads closed segments to detect corruption, after startup and then once a day.
  # 0..=1099511627776 (bytes per second, 0: off)
  scrub_bytes_per_s: 16777216

  # When to sync records to disk.
  # - `always`: immediately, together with all other records written so far. To speed up syncs, the engine fills the
  #   next segment with zeros in advance, which writes every byte twice and needs space for one more segment.
  # - `every`: at once if a publisher waits for its ack, within 5 ms if a subscriber other than a bridge follows the
  #   stream, and at the latest after fsync_every_ms.
  # - `never`: when the kernel decides to. If the machine crashes, an unknown number of events is lost.
  # always | every | never
  fsync: every

  # Sync interval for `fsync: every`.
  # 1..=60000 (ms)
  fsync_every_ms: 200

  # Maximum size of each stream, at least two segments. Above this size, the engine deletes the oldest segments. On a
  # disk that is too small for all default limits, this default is lower, and so can be those of the segments, the
  # buffer and the dead letters.
  # Can be reloaded.
  # 2097152..=1125899906842624 (bytes)
  retention_bytes: 10737418240

  # The engine deletes a segment when its last record is older than this. Changes to the system clock do not affect the
  # age. Must be at least dedup.window_ms.
  # Can be reloaded.
  # 0..=315360000000 (ms, 0: never)
  retention_age_ms: 604800000

  # Additional streams, each with its own offsets, syncs and retention. A stream inherits the keys that it omits from
  # this section. An event goes to the first stream that matches its topic, or else to the stream `default`. For
  # example: `{name: orders, topics: ['orders/#'], fsync: always}`.
  # Keys: name, topics, fsync, fsync_every_ms, retention_bytes, retention_age_ms.
  # a list of up to 64 streams
  streams: []

# Replicates topics across several engines, so that events acknowledged as replicated survive the loss of a host. See
# docs/cluster.md. Nodes refuse to connect to each other if their topics, stream, `dedup` or `limits` differ.
cluster:
  # Filters for the topics to replicate. Their events are always logged and deduplicated. null: with `nodes`, all topics
  # except the realtime ones.
  # null | a list of up to 256 topic filters, each a string
  topics: null

  # This host's id in `nodes`.
  # null | 1..=65535 (node id)
  node: null

  # The initial members, identical on every node. Use three nodes, or five to survive the loss of two. An id is
  # permanently tied to one data directory. After bootstrap, an entry overrides the address that its node joined with.
  # For example: {id: 1, address: 10.0.0.1:7400}
  # Keys: id, address.
  # a list of up to 7 nodes
  nodes: []

  # Address to listen on for other nodes. null: this host's address in `nodes`.
  # null | an address with a port, such as 10.0.0.1:7400
  listen: null

  # Name of the replicated stream, as subscribers see it.
  # the name of a stream
  stream: replicated

  # Maximum size of that stream. null: storage.retention_bytes.
  # Can be reloaded.
  # null | 2097152..=1125899906842624 (bytes)
  retention_bytes: null

  # Memory for events that the leader has not yet acknowledged. When it is full, TCP clients wait and UDP events are
  # dead-lettered.
  # 1048576..=4294967296 (bytes)
  buffer_bytes: 67108864

  # A node starts an election if it receives nothing from a leader for between one and two times this timeout.
  # 100..=60000 (ms)
  election_timeout_ms: 1000

  # TLS between nodes. Without it, the cluster port serves only callers from the members' addresses that prove the
  # cluster's secret, and its traffic is not encrypted. A reload rereads the files.
  # Can be reloaded.
  tls:
    # PEM file with this node's certificate, which must be valid for the host in the node's address.
    # null | an absolute path
    cert_file: null

    # PEM file with the certificate's private key, which must not be encrypted.
    # null | an absolute path
    key_file: null

    # The CA that signed all node certificates. Do not use this CA to sign anything else.
    # null | an absolute path
    ca_file: null

# Limits for subscribers on the TCP port.
subscriptions:
  # Maximum number of subscriptions per connection.
  # 1..=1000000 (subscriptions)
  per_connection: 1024

  # Maximum amount of data to buffer for a connection that is not reading. Beyond this limit, the engine either drops
  # and counts live events or closes the connection, depending on the subscription's options. Stored events are reread
  # from the event log later.
  # 65536..=1073741824 (bytes)
  backlog_bytes: 4194304

  # Maximum number of durable subscriptions and consumer groups. Their positions are stored in one file, which the
  # engine rewrites in full after changes.
  # 1..=65536 (names)
  names: 1024

# Buffers in shared memory, from which other processes on this host read events without a system call, such as
# `{name: prices, filter: 'md/#'}`. See docs/subscriptions.md.
# Keys: name, filter, ring_bytes, directory.
# a list of up to 16 buffers
broadcast: []

# Limits for searches of the event log; see docs/search.md.
search:
  # Maximum number of searches that run at the same time, each on a low-priority thread. Others wait. One user gets at
  # most half of them, rounded up.
  # 1..=64 (searches)
  concurrent: 4

  # Memory that one search may use for its groups, or for the events of `--last`.
  # 1048576..=68719476736 (bytes)
  memory_bytes: 134217728

  # Maximum number of events or rows that one search returns.
  # 1..=1000000000000 (events or rows)
  max_results: 10000000

  # A search is stopped if its client does not read for this long.
  # 100..=86400000 (ms)
  stall_ms: 60000

# Lists the senders of each input, and reports those that go silent; see docs/monitoring.md.
senders:
  # Maximum number of senders in each input's list. Each takes about 1 KiB of memory.
  # 1..=100000 (senders)
  max_per_input: 10000

  # Minimum time without a message after which a steady sender is reported as silent. A sender with longer pauses gets
  # more time.
  # Can be reloaded.
  # 1000..=604800000 (ms)
  silent_after_ms: 10000

# Assigns agents to threads. The agents are xdp-N (one per steered queue, from xdp-1000 on the second interface), udp-N,
# tcp-N, dispatcher-N, realtime-N, transactional-N, batch-N and dead-letter. See configs/dedicated.yaml for an example.
layout:
  # How to assign agents to threads. `eventstream topology` shows the result, and docs/internals/tuning.md explains how
  # CPUs are chosen.
  # - `auto`: shards on the interface's NUMA node
  # - `shared`: one thread, or up to one per CPU in `cpus`
  # - `dedicated`: one thread and CPU per agent; the engine does not start if there are too few CPUs
  # - `explicit`: the threads listed in `runners`
  # auto | shared | dedicated | explicit
  mode: auto

  # Number of threads that each run the whole pipeline for their own NIC queues or sockets. `auto` makes as many as the
  # sources, cores and memory allow, but keeps one dispatcher with an application's handlers. Dedicated or explicit
  # mode, and added dispatchers or workers, exclude shards.
  # auto | 1..=16 (shards)
  shards: auto

  # CPUs for the data threads. If the list is empty, the engine chooses from all CPUs that the process may use.
  # a list of up to 256 CPU numbers, each 0..=8191 (CPU number)
  cpus: []

  # NUMA node of the interface. The UMEM is allocated on this node, and the XDP agents run on it. null: use the node
  # that the firmware reports.
  # null | 0..=1023 (NUMA node)
  numa_node: null

  # CPUs for the interface's NAPI threads, in queue order. The list repeats if there are more queues than CPUs. Setting
  # it turns on threaded NAPI (/sys/class/net/IFACE/threaded) until the engine exits. A spinning thread must not share
  # these CPUs. If the list is empty, nothing changes: the kernel usually polls in softirqs on the interrupt's CPU, or
  # for veth on the sender's CPU.
  # a list of up to 256 CPU numbers, each 0..=8191 (CPU number)
  napi_cpus: []

  # How a thread waits when its agents have no work. busy_spin has the lowest latency, but uses a whole CPU. backoff
  # sleeps, and spins briefly first while that pays off. auto uses busy_spin if dedicated or explicit mode gives the
  # thread its own CPU, and backoff otherwise.
  # auto | busy_spin | yield | backoff
  idle: auto

  # Polling interval for agents that need a system call to poll, while other agents on the same thread are busy. An
  # empty poll takes up to 0.4 us, which is about 1% of a CPU at an interval of 50 us.
  # 1..=10000 (us)
  poll_interval_us: 50

  # Maximum latency that a backoff thread adds to a busy source, so that one wakeup reads several messages. It applies
  # to UDP sockets, NIC queues, and TCP and TLS inputs, but not to realtime events or the native TCP port. Inputs that
  # are only logged or aggregated wait longer: see docs/internals/tuning.md. Events that need no ack are also collected
  # for up to 25 ms before they are passed to the log. 0 turns both off.
  # 0..=10000 (us, 0: off)
  coalesce_us: 1000

  # Threads for explicit mode, such as `{name: rx0, cpu: 2, idle: busy_spin, agents: [xdp-0]}`.
  # Keys: name, cpu, idle, agents.
  # a list of up to 256 runners
  runners: []

# The control socket, and the response to stalls and overloads. See docs/flow-control.md.
control:
  # Path of the socket that commands such as `eventstream status` connect to. null: /run/eventstream/control.sock. If
  # that directory is not writable, the socket goes under $XDG_RUNTIME_DIR, or under /tmp/runtime-UID if there is no
  # login session.
  # null | an absolute path
  socket: null

  # How often the engine updates its state. While it has no events to handle, it waits at least 500 ms. It also does so
  # under a light load, unless you have changed this interval or a threshold.
  # Can be reloaded.
  # 10..=10000 (ms)
  evaluate_ms: 100

  # Minimum time in a state that a threshold has set.
  # Can be reloaded.
  # 0..=600000 (ms)
  dwell_ms: 1000

  # How long the backlog may grow while work completes. After that, the engine sheds the excess and keeps about 100 ms
  # of work. A stall does not count. This is also how long a measurement must stay above a threshold that you have set.
  # 0..=600000 (ms, 0: datagrams never wait)
  burst_ms: 5000

  # Memory for UDP events that wait for a stalled or slow disk, handler or cluster. It is used only while they wait.
  # Under a cgroup memory limit, the default is at most an eighth of that limit.
  # 2097152..=4294967296 (bytes)
  backlog_bytes: 268435456

  # The engine leaves a state that a threshold has set only if its busiest data thread would be at most this busy with
  # the shed events added back. After 60 times dwell_ms, it tries anyway.
  # Can be reloaded.
  # 0..=100 (percent, 0: disabled)
  readmit_percent: 80

  # Optional thresholds that set the dropping state, which sheds all UDP events of batch and low priority. A measurement
  # is ignored if it is `off` or has the two values listed here, so by default the engine sheds only the excess. It
  # enters the state when any measurement reaches its `enter` value, and leaves it when all are at or below their
  # `leave` values. `leave` must be less than `enter`.
  # Can be reloaded.
  dropping:
    # Fill level of the fullest queue between two stages.
    queue_depth_percent:
      # Value at which the engine enters the state.
      # 0..=100 (percent)
      enter: 75

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=100 (percent)
      leave: 50

    # Percentage of slots held by events in flight, in the fullest frame pool. Packets are lost when a pool has no free
    # slots.
    pool_used_percent:
      # Value at which the engine enters the state.
      # 0..=100 (percent)
      enter: 90

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=100 (percent)
      leave: 75

    # Time from arrival to the handler for the slowest worker's most recent events. An idle worker counts as 0.
    worker_latency_ms:
      # Value at which the engine enters the state.
      # 0..=3600000 (ms)
      enter: 100

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=3600000 (ms)
      leave: 50

    # Events lost or dead-lettered as `link_full`, per million accepted in the interval. This excludes shed events, and
    # datagrams that the kernel dropped.
    loss_per_million:
      # Value at which the engine enters the state.
      # 0..=1000000 (per million)
      enter: 100000

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=1000000 (per million)
      leave: 10000

  # Thresholds for the emergency state, which sheds all UDP events except critical ones. Each `enter` value must be
  # higher than the corresponding value under `dropping`.
  # Can be reloaded.
  emergency:
    # Fill level of the fullest queue between two stages.
    queue_depth_percent:
      # Value at which the engine enters the state.
      # 0..=100 (percent)
      enter: 95

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=100 (percent)
      leave: 80

    # Percentage of slots held by events in flight, in the fullest frame pool. Packets are lost when a pool has no free
    # slots.
    pool_used_percent:
      # Value at which the engine enters the state.
      # 0..=100 (percent)
      enter: 98

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=100 (percent)
      leave: 90

    # Time from arrival to the handler for the slowest worker's most recent events. An idle worker counts as 0.
    worker_latency_ms:
      # Value at which the engine enters the state.
      # 0..=3600000 (ms)
      enter: 2000

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=3600000 (ms)
      leave: 1000

    # Events lost or dead-lettered as `link_full`, per million accepted in the interval. This excludes shed events, and
    # datagrams that the kernel dropped.
    loss_per_million:
      # Value at which the engine enters the state.
      # 0..=1000000 (per million)
      enter: 500000

      # Value at which it can leave the state. Keep it well below `enter`.
      # 0..=1000000 (per million)
      leave: 200000

# The HTTP server for metrics, health checks, the ledger and the monitoring page.
admin:
  # Whether the engine serves HTTP.
  # true | false
  enabled: true

  # Address to listen on. If access.users_file is set, clients need a token and the permission for each endpoint.
  # an IPv4 or IPv6 address
  address: 127.0.0.1

  # Port of the HTTP server.
  # 0..=65535 (port, 0: any free port)
  port: 8080

  # Host names under which a reverse proxy serves this port. If the port is on loopback and has no TLS, a request
  # without a token is rejected unless its Host header is localhost, an IP address or one of these names.
  # a list of up to 64 host names, each a string
  hosts: []

  # TLS for the admin port. The keys are the same as in the top-level `tls` section.
  # Can be reloaded.
  tls:
    # PEM file with the engine's certificate, followed by any intermediate certificates. null turns TLS off.
    # null | an absolute path
    cert_file: null

    # PEM file with the certificate's private key, which must not be encrypted.
    # null | an absolute path
    key_file: null

    # PEM file with CA certificates. If set, clients must present a certificate signed by one of these CAs.
    # null | an absolute path
    client_ca_file: null

    # Minimum TLS version that clients may use.
    # TLSv1.2 | TLSv1.3
    min_version: TLSv1.3

    # Time limit for a client to complete the TLS handshake.
    # 100..=600000 (ms)
    handshake_timeout_ms: 10000

    # Maximum number of handshakes in progress per TCP agent. At the limit, the engine closes the oldest, so that
    # stalled clients cannot lock others out. Each handshake uses up to 64 KiB.
    # 1..=65536 (handshakes)
    max_handshakes: 256

# Graceful shutdown: the engine stops accepting events, and completes the events in flight.
drain:
  # Time that a graceful shutdown gives to handlers and to busy TCP senders. Events that a handler has not reached by
  # then become dead letters. Waiting for the disk does not count, and has no limit.
  # 100..=600000 (ms)
  timeout_ms: 5000

# Logging to standard error. The engine never logs individual events.
# Can be reloaded.
log:
  # Minimum level to log, optionally followed by overrides for modules. For example: `info, ingest=debug`.
  # error | warn | info | debug | trace, then any MODULE=LEVEL; modules: access, cluster, engine, health, ingest, nic,
  # run, runtime, storage, subscribe, tls, topology, trace
  level: info

  # Log format: human-readable text, or one JSON object per line.
  # text | json
  format: text

# Privileges of the process after startup. docs/access.md lists the capabilities that it keeps. These settings do not
# affect an application that embeds the engine.
process:
  # User to run as when root starts the engine. The process switches to this user and its groups before it opens any
  # file. The user needs access to the data directory, the configuration, the certificates and the --report file. null:
  # do not switch users.
  # null | a user name, or a numeric user id in quotes
  user: null

  # Whether to block system calls that the engine never needs, such as ptrace and mount. Before Linux 5.16, this also
  # makes the kernel disable speculative store bypass for the process, which can reduce performance.
  # true | false
  filter_system_calls: true

# Exports OpenTelemetry traces for a sample of events.
tracing:
  # URL of a collector that accepts OTLP over HTTP. null turns tracing off.
  # null | an address such as http://127.0.0.1:4318
  endpoint: null

  # Maximum rate of traced events for each pair of dispatcher and worker.
  # 1..=1000 (events per second)
  events_per_s: 10
