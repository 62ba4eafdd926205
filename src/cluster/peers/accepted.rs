//! The socket of an accepted connection, from a client or a peer, and with or without a TLS session above it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;

pub struct Socket(BufReader<TcpStream>);

impl Socket {
    /// Reads go through a buffer of this size, which must not be 0. A buffer of 1 byte is never used.
    pub fn new(stream: TcpStream, read_bytes: usize) -> Socket {
        Socket(BufReader::with_capacity(read_bytes, stream))
    }

    /// Writes whatever fits, although the socket is not reported as writable.
    ///
    /// The kernel reports that only when a third of the send buffer is free, which can be over a megabyte. A client that
    /// reads slowly would seem to have stopped. With this, the poll at the end of a timeout shows whether it has read.
    #[cold]
    fn write_unready(&self, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match socket2::SockRef::from(self.0.get_ref()).send_vectored(bufs) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            result => Poll::Ready(result),
        }
    }
}

impl AsyncRead for Socket {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(cx, buf);
        if written.is_ready() { written } else { self.write_unready(&[IoSlice::new(buf)]) }
    }

    /// Most TLS responses are one record, for which `send` is cheaper than `writev`.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [record] = bufs {
            return self.poll_write(cx, record);
        }
        let written = Pin::new(&mut self.0).poll_write_vectored(cx, bufs);
        if written.is_ready() { written } else { self.write_unready(bufs) }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
