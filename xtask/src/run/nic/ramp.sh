[ -d /proc/net/pktgen ] || modprobe pktgen
trap '' HUP PIPE; cd /proc/net/pktgen; threads=1; most=$(ls kpktgend_* | head -n 16 | wc -l)
pg() { for setting; do echo "$setting" > "$DEV@$n"; done; }
send() {
  echo reset > pgctrl; n=0; burst=$((kpps / threads / 1000 + 1))
  for thread in $(ls kpktgend_* | head -n $threads); do
    echo "add_device $DEV@$n" > $thread; ports=$((61440 + 256 * n))
    pg "dst $IP" "dst_mac $MAC" "udp_dst_min $PORT" "udp_dst_max $PORT" "pkt_size 60" "count 0" "flag UDPCSUM"
    pg "udp_src_min $ports" "udp_src_max $((ports + 255))" "flag UDPSRC_RND" "flag NO_TIMESTAMP" "flag QUEUE_MAP_CPU"
    pg "burst $burst" || burst=1; pg "delay $((burst * threads * 1000000 / kpps))"; n=$((n + 1))
  done
  (sleep 10; echo stop > pgctrl) & echo start > pgctrl
  set -- $(awk '/pkts-sofar/ {n += $2} /[0-9]pps/ {pps += $1} END {printf "%.0f %.0f", n, pps}' "$DEV"@*); pps=$2
  echo "sent $1 packets at $pps/s of ${kpps}000/s, threads: $threads" || true; sleep 5
}
for kpps in ${KPPS:-$RAMP}; do
  send
  while [ $pps -lt $((kpps * 980)) ] && [ $threads -lt $most ]; do
    threads=$((2 * threads < most ? 2 * threads : most)); send
  done
  [ $pps -ge $((kpps * 750)) ] || break
done
