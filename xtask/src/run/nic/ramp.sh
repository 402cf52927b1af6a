[ -d /proc/net/pktgen ] || modprobe pktgen
cd /proc/net/pktgen; echo reset > pgctrl; echo "add_device $DEV" > kpktgend_0
pg() { for setting; do echo "$setting" > "$DEV"; done; }
pg "dst $IP" "dst_mac $MAC" "udp_dst_min $PORT" "udp_dst_max $PORT" "pkt_size 60" "count 0"
pg "udp_src_min 9000" "udp_src_max 9999" "flag UDPSRC_RND" "flag NO_TIMESTAMP"
for kpps in ${KPPS:-50 200 500 1000 1500 2000 3000 4000 6000 8000 11000 15000}; do
  burst=$((kpps / 1000 + 1)); pg "burst $burst" || burst=1; pg "delay $((burst * 1000000 / kpps))"
  (sleep 10; echo stop > pgctrl) & echo start > pgctrl; grep pkts-sofar "$DEV"; sleep 5
done
