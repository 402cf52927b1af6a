# Configuration for the eventstream service. /usr/share/doc/eventstream/examples/default.yaml documents every key and
# its default. To apply changes, run `systemctl reload eventstream`.

storage:
  # Directory for the event log and dead letters. The service cannot write anywhere else. To use another directory, run
  # `systemctl edit eventstream` and add ReadWritePaths=/the/other/directory to the [Service] section.
  directory: /var/lib/eventstream

udp:
  # Datagrams wait here during a restart. 128 MiB holds 3 s of 100,000 small datagrams per second, and uses memory only
  # while datagrams are queued. `eventstream doctor` shows what it covers at your rate.
  receive_buffer_bytes: 134217728
