//! Frames on a byte stream: a length of 32 bits in big-endian order, then the content.

use std::io::{self, Read, Write};

use skep_model::encoding::{self, Decode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub(crate) fn write(stream: &mut impl Write, content: &[u8]) -> io::Result<()> {
    stream.write_all(&header(content)?)?;
    stream.write_all(content)?;
    stream.flush()
}

pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), content: &[u8]) -> io::Result<()> {
    stream.write_all(&header(content)?).await?;
    stream.write_all(content).await?;
    stream.flush().await
}

pub(crate) fn read(stream: &mut impl Read, len_max: usize) -> io::Result<Vec<u8>> {
    let mut header = [0; 4];
    stream.read_exact(&mut header)?;
    let mut content = vec![0; check_len(u32::from_be_bytes(header), len_max)?];
    stream.read_exact(&mut content)?;
    Ok(content)
}

pub(crate) async fn receive(stream: &mut (impl AsyncRead + Unpin), len_max: usize) -> io::Result<Vec<u8>> {
    let mut content = vec![0; check_len(stream.read_u32().await?, len_max)?];
    stream.read_exact(&mut content).await?;
    Ok(content)
}

pub(crate) fn decode<T: Decode<()>>(content: &[u8]) -> io::Result<T> {
    encoding::decode(content).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn header(content: &[u8]) -> io::Result<[u8; 4]> {
    u32::try_from(content.len()).map(u32::to_be_bytes).map_err(io::Error::other)
}

fn check_len(len: u32, len_max: usize) -> io::Result<usize> {
    let too_long = || io::Error::new(io::ErrorKind::InvalidData, format!("a message of {len} bytes is too long"));
    Some(len as usize).filter(|&len| len <= len_max).ok_or_else(too_long)
}
