# yaml-language-server: $schema=schemas/eventstream.json
# Example for a dedicated host with a four-queue NIC and 16 CPUs on one NUMA node. All other keys have the defaults in
# configs/default.yaml. Boot the host with isolcpus=11-15 nohz_full=11-15, and route the NIC's interrupts to CPUs 7 to
# 10. The log, compression, searches and the operating system use the CPUs that are not isolated.

xdp:
  interface: eth0
  queues: [0, 1, 2, 3]
  # Fail at startup if the driver does not support zero-copy, instead of running slowly under load.
  require: zerocopy

udp:
  # Your senders' networks, which may publish to any topic. The second is that of the project's load generators.
  allow: [10.0.0.0/8, 198.18.0.0/15, 127.0.0.0/8]

layout:
  # One shard for each NIC queue, and one for TCP and the kernel socket. With a number here, an application's handlers
  # run on the shards too, so each topic can reach several of them.
  shards: 5
  cpus: [11, 12, 13, 14, 15]
  # Each shard has its own CPU, so spinning avoids wake-up latency without slowing down other work.
  idle: busy_spin

topics:
  - {name: 'sensor/#', class: realtime}
  - {name: orders/new, class: transactional}
  - {name: audit/trail, priority: batch}
