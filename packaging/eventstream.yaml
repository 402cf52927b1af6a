# Configuration for the eventstream service. /usr/share/doc/eventstream/examples/default.yaml documents every key and
# its default. To apply changes, run `systemctl reload eventstream`.

storage:
  # Directory for the event log and dead letters. The service cannot write anywhere else. To use another directory, run
  # `systemctl edit eventstream` and add ReadWritePaths=/the/other/directory to the [Service] section.
  directory: /var/lib/eventstream
