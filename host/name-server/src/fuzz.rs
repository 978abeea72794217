//! Fuzz target for DNS messages that containers send.

use hickory_proto::op::{Message, MessageType, ResponseCode};

use super::{Answer, Transport, UDP_LEN, answer, error_reply, tests};

#[test]
fn fuzz_dns_messages() {
    bolero::check!().with_iterations(2_000).for_each(|message: &[u8]| {
        let zone = tests::zone();
        for transport in [Transport::Udp, Transport::Tcp] {
            check(message, transport, &answer(message, &[&zone], &[], transport, 1));
            check(message, transport, &error_reply(message, ResponseCode::ServFail, transport));
        }
    });
}

/// Asserts that a reply is valid, matches the query, and is no longer than the client accepts.
#[track_caller]
fn check(query: &[u8], transport: Transport, answer: &Answer) {
    let Answer::Reply(reply) = answer else { return };
    let (query, reply_len) = (Message::from_vec(query).unwrap(), reply.len());
    let reply = Message::from_vec(reply).unwrap();
    assert_eq!(query.metadata.message_type, MessageType::Query);
    assert_eq!(reply.metadata.message_type, MessageType::Response);
    assert_eq!(reply.metadata.id, query.metadata.id);
    assert_eq!(reply.queries, query.queries[..1]);
    if transport == Transport::Udp {
        assert!(reply_len <= usize::from(query.max_payload().max(UDP_LEN)), "{reply_len} bytes");
    }
}
