//! ID scopes, owners and user quotas also apply to replicated topics, across leader changes.

use eventstream_client::{Endpoint, Error, Message, Options, Publisher, Subscriber, Subscription};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::users::Users;

use super::nodes::Cluster;

#[test]
fn a_new_leader_knows_the_ids_of_each_topic_and_the_owner_of_each_name() {
    let users = Users::new();
    let token = users.add("shop", &["--publish", "orders/#", "--subscribe", "orders/#", "--max-durable-names", "1"]);
    let analyst = users.add("analyst", &["--subscribe", "#"]);
    let cluster = Cluster::with(3, users.section("").leak());
    let addresses = [0, 1, 2].map(|node| format!("127.0.0.1:{}", cluster.engine(node).tcp_port()));
    let endpoint = Endpoint::new(addresses.join(",")).token(&token);
    let publisher = Publisher::connect(&endpoint, Options::default()).unwrap();
    let is_duplicate = |topic: &str| {
        let receipt = publisher.publish(Message::new(topic, "").id([1; 16])).unwrap();
        receipt.wait_for(WAIT_TIMEOUT).unwrap().unwrap().is_duplicate
    };
    let join =
        |name| Subscriber::connect(&endpoint, Subscription::new("orders/#").group(name), Some(WAIT_TIMEOUT)).map(drop);
    is_duplicate("orders/a");
    join("first").unwrap();

    cluster.transfer_leadership_to((cluster.leader() + 1) % 3);
    assert_eq!(["orders/a", "orders/b", "orders/b"].map(is_duplicate), [true, false, true]);
    let refused = join("second");
    assert!(
        matches!(&refused, Err(Error::SubscriptionRefused { code, .. }) if code == "too_many_names"),
        "{refused:?}"
    );
    // A follower would store the second of these itself, and so has to query the leader.
    let follower = &addresses[(cluster.leader() + 1) % 3];
    for (address, filter) in [(&addresses.join(","), "orders/#"), (follower, "local/#")] {
        let wanted = Subscription::new(filter).group("first");
        let refused =
            Subscriber::connect(&Endpoint::new(address).token(&analyst), wanted, Some(WAIT_TIMEOUT)).map(drop);
        assert!(
            matches!(&refused, Err(Error::SubscriptionRefused { code, .. }) if code == "not_allowed"),
            "{refused:?}"
        );
    }
    drop(publisher);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
