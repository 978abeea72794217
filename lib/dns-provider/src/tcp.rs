//! DNS messages over TCP (RFC 7766), where responses are never truncated and have at most 64 KiB.

use std::collections::BTreeSet;
use std::io;

use hickory_proto::op::{Message, MessageType, Query};
use hickory_proto::rr::{self, Name, Record};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, ToSocketAddrs};

use crate::record::value_of;

pub(crate) const PORT: u16 = 53;

/// Creates a query that does not ask for recursion.
pub(crate) fn query(name: &Name, kind: rr::RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = false;
    message.add_query(Query::query(name.clone(), kind));
    message
}

/// Sends a request on a new connection. Returns the response, and its bytes for checking a signature.
pub(crate) async fn exchange(server: impl ToSocketAddrs, request: &Message) -> io::Result<(Message, Vec<u8>)> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes()[..], &bytes].concat()).await?;

    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    let response = Message::from_vec(&bytes).map_err(io::Error::other)?;
    if response.id != request.id || response.message_type != MessageType::Response {
        return Err(io::Error::other("the response does not belong to the request"));
    }
    Ok((response, bytes))
}

/// Returns the values of the records that have this name and type.
pub(crate) fn values(records: &[Record], name: &Name, kind: rr::RecordType) -> BTreeSet<String> {
    let matching = records.iter().filter(|record| record.name == *name && record.record_type() == kind);
    matching.map(|record| value_of(&record.data)).collect()
}
