# Stores the events that devices send as UDP frames or over TCP, for consumer groups to process.
# Devices send frames to port 8082, and clients connect to port 8081. docs/reference/frames.md has the format.
storage:
  directory: /var/lib/eventstream
udp:
  allow: [10.0.0.0/8, 127.0.0.0/8]    # your devices' networks, which may publish to any topic
  rate_per_source: 20000              # datagrams per second, so that one device cannot starve the others
# Reports the frames that this host misses, if each id is an 8-byte producer number and an 8-byte binary counter.
# It turns off shards, which spread the work over several CPUs.
gap_tracking: {enabled: true}
# The TCP port serves only this host. To open it, create users as in docs/access.md, and add:
# listen: {tcp_address: '::'}
# access: {users_file: /etc/eventstream/users.yaml}
# To survive the loss of a host, open the TCP port, and add this on three hosts, each with its own `node`.
# See docs/cluster.md.
# cluster:
#   topics: ['fleet/#']
#   node: 1
#   nodes:
#     - {id: 1, address: 10.0.0.1:7400}
#     - {id: 2, address: 10.0.0.2:7400}
#     - {id: 3, address: 10.0.0.3:7400}
