//! The steps that lead to an established connection: dialling, TLS, and each end's part of the handshake.
//!
//! None of these steps has a time limit of its own. Both ends go on to receive messages, so both check the
//! other's state with [`PeerSink::check_peer`].

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use engine::replica::handshake::{PeerState, Refusal, StopReason};
use futures_io::AsyncWrite;
use net::gocompat::url::{Scheme, Url};
use peer::connections::{Dial, PeerUrl};
use peer::{HandshakeError, Hello, HelloResponse, Malformed, decode_hello, decode_hello_response};

use super::context::SocketContext;
use super::sink::{PeerSink, wait_for_handshake_state};
use crate::runtime::dial::{self, Address};
use crate::runtime::{Runtime, Stream};
use crate::telemetry::rate_limit::OTHER_FORMAT;

/// The size of one read during the handshake, which is enough for a usual hello.
const READ_BYTES: usize = 512;

/// Returns the address in `url`, or `None` if it has a host name instead.
fn literal_address(url: &Url) -> Option<Address> {
    if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) {
        return Some(Address::Unix(url.address().into()));
    }
    Some(Address::Tcp(SocketAddr::new(url.host().parse().ok()?, url.port().parse().ok()?)))
}

/// Finds the host name in the URL `text`. An invalid URL has none, and fails when it is dialled.
pub(super) fn peer_url(text: &str, is_listed: bool) -> PeerUrl {
    let url = Url::parse(text).ok().filter(|url| literal_address(url).is_none());
    PeerUrl { text: text.to_owned(), name: url.map(|url| url.address().to_owned()), is_listed }
}

/// Opens the socket of `attempt` and waits until it is connected.
pub(super) async fn open(runtime: Runtime, attempt: &Dial) -> io::Result<(Stream, Url)> {
    let url = Url::parse(&attempt.url).map_err(io::Error::other)?;
    let address = attempt.address.map(Address::Tcp).or_else(|| literal_address(&url));
    let address = address.expect("a URL with a host name is dialled only after a lookup");
    let mut stream = runtime.dial(dial::dial(&address)?)?;
    poll_fn(|context| Pin::new(&mut stream).poll_write(context, &[])).await?;
    Ok((stream, url))
}

/// A connection on which the handshake takes place.
pub(super) struct Handshake {
    pub stream: Stream,
    /// Bytes that have been received but not decoded. After the handshake, they are the start of the frames.
    pub input: Vec<u8>,
}

impl Handshake {
    /// Sends the hello of `attempt`, and returns the listener's response.
    pub(super) async fn send_hello<P: PeerSink>(
        &mut self,
        shared: &SocketContext<P>,
        attempt: &Dial,
        url: &Url,
    ) -> io::Result<HelloResponse> {
        let ours = wait_for_handshake_state(shared.runtime, &*shared.sink, attempt.to).await;
        self.stream.send(&shared.local.hello(attempt.to, url.as_str(), attempt.lane, ours).encode()).await?;
        self.read(decode_hello_response).await?.map_err(io::Error::other)
    }

    /// Reads the hello of the dialer at `remote`. If that uses another format, this sends the rejection and
    /// returns `None`.
    pub(super) async fn read_hello<P>(
        &mut self,
        shared: &SocketContext<P>,
        remote: Option<SocketAddr>,
    ) -> io::Result<Option<Hello>> {
        match self.read(decode_hello).await? {
            Ok(hello) => Ok(Some(hello)),
            Err(Malformed::Format { theirs }) => {
                shared.rejections.record(OTHER_FORMAT, remote);
                self.stream.send(&HelloResponse::encode_format_rejection(theirs)).await?;
                Ok(None)
            }
            Err(error) => Err(shared.reject(error, remote)),
        }
    }

    /// Reads until `decode` finds a whole message or an error in the input.
    async fn read<T>(
        &mut self,
        decode: impl Fn(&[u8]) -> Result<Option<(T, usize)>, Malformed>,
    ) -> io::Result<Result<T, Malformed>> {
        loop {
            match decode(&self.input) {
                Ok(Some((message, len))) => {
                    self.input.drain(..len);
                    return Ok(Ok(message));
                }
                Ok(None) => {}
                Err(error) => return Ok(Err(error)),
            }
            let mut chunk = [0; READ_BYTES];
            let len = self.stream.receive(&mut chunk).await?;
            if len == 0 {
                return Err(io::Error::other(
                    "peer closed the connection during the handshake; check that the URL belongs to a \
                     Kontiki member",
                ));
            }
            self.input.extend_from_slice(&chunk[..len]);
        }
    }
}

/// Returns the error with which this member gives up a listener that has accepted it and has sent `state`.
pub(super) fn dial_error(refusal: Refusal, state: &PeerState) -> io::Error {
    io::Error::other(match (refusal, state.founding) {
        (Refusal::OtherFounding(_) | Refusal::RestoredPeer, Some(theirs)) => {
            return io::Error::other(HandshakeError::Founding { theirs });
        }
        (
            Refusal::OtherFounding(_)
            | Refusal::RestoredPeer
            | Refusal::EarlierCluster
            | Refusal::UnknownPeer,
            _,
        ) => {
            "this member does not list the peer; either this member has not caught up yet, or one of the two has \
             lost its data or belongs to another founding of the cluster"
        }
        (Refusal::Removed, _) => "the peer was removed from the cluster",
        (Refusal::PeerTooOld(_), _) => "the peer's release is too old for the cluster; upgrade it",
        (Refusal::MustStop(_), _) => "the peer has shown that this member must stop; the log says why",
    })
}

/// Returns the rejection that tells a peer why this member does not accept its messages.
pub(super) fn handshake_error(refusal: Refusal) -> HandshakeError {
    let text = match refusal {
        Refusal::Removed => return HandshakeError::Removed,
        Refusal::PeerTooOld(cluster) => return HandshakeError::TooOld { cluster },
        Refusal::OtherFounding(theirs) => return HandshakeError::Founding { theirs },
        Refusal::RestoredPeer => {
            "this member was restored or imported, but the peer started empty and has already founded a cluster \
             with other empty members. Stop those members, move their data directories away, and restore the same \
             snapshot on them"
        }
        Refusal::EarlierCluster => {
            "the peer was a member of this cluster, but now belongs to another founding of the cluster: \
             a majority was started with empty or earlier data directories. Compare the sides with \
             `etcdctl endpoint status`, or with `kontiki utl verify` once they are stopped, then stop \
             the members whose data you do not need and move their data directories away"
        }
        Refusal::MustStop(StopReason::Listed(_)) => {
            "the peer started empty with other IDs, and is restarting to rejoin this cluster"
        }
        Refusal::UnknownPeer => {
            "the peer does not list this member; either the peer has not caught up yet, or it has lost its \
             data or belongs to another founding of the cluster"
        }
        Refusal::MustStop(StopReason::TooOld(_)) => {
            "the peer's release is too old for the cluster, so the peer is stopping; upgrade it"
        }
        Refusal::MustStop(StopReason::Refounded { .. }) => {
            "the peer lost its data and founded a new cluster, so it is stopping; its log says how to \
             repair it"
        }
    };
    HandshakeError::Other(text.to_owned())
}

/// Returns whether a dial has failed with `error` because the listener's log is unrelated to this member's.
pub(super) fn shows_other_founding(error: &io::Error) -> bool {
    let Some(rejection) = error.get_ref().and_then(|cause| cause.downcast_ref::<HandshakeError>()) else {
        return false;
    };
    // The protocol has no codes for these two refusals, so they arrive as text. Older members send the same texts, which
    // must therefore not be reworded.
    let texts = [Refusal::EarlierCluster, Refusal::RestoredPeer].map(handshake_error);
    matches!(rejection, HandshakeError::Founding { .. } | HandshakeError::Cluster { .. })
        || texts.contains(rejection)
}

#[cfg(test)]
mod tests {
    use engine::membership::FoundingId;

    use super::*;

    #[test]
    fn only_rejections_for_an_unrelated_log_show_another_founding() {
        let shows = |refusal| shows_other_founding(&io::Error::other(handshake_error(refusal)));
        let other = Refusal::OtherFounding(FoundingId::new(7));
        assert_eq!([other, Refusal::EarlierCluster, Refusal::RestoredPeer].map(shows), [true; 3]);
        assert_eq!([Refusal::Removed, Refusal::UnknownPeer].map(shows), [false; 2]);
        assert!(shows_other_founding(&io::Error::other(HandshakeError::Cluster { theirs: 7 })));
        assert!(!shows_other_founding(&io::ErrorKind::ConnectionRefused.into()));
    }

    /// The protocol has no codes for these refusals, so a peer recognizes them by comparing the whole text with its own.
    /// Version 0.1.0 sends and expects exactly these texts. If one were reworded, a member of another version could not
    /// tell that the refusal is about a different founding of the cluster.
    #[test]
    fn refusals_that_peers_recognize_by_their_text_keep_the_text_of_the_first_release() {
        let restored_peer = "this member was restored or imported, but the peer started empty and has already \
             founded a cluster with other empty members. Stop those members, move their data directories away, and \
             restore the same snapshot on them";
        let earlier_cluster = "the peer was a member of this cluster, but now belongs to another founding of the cluster: \
             a majority was started with empty or earlier data directories. Compare the sides with \
             `etcdctl endpoint status`, or with `kontiki utl verify` once they are stopped, then stop \
             the members whose data you do not need and move their data directories away";
        assert_eq!(handshake_error(Refusal::RestoredPeer), HandshakeError::Other(restored_peer.to_owned()));
        assert_eq!(
            handshake_error(Refusal::EarlierCluster),
            HandshakeError::Other(earlier_cluster.to_owned())
        );
    }

    #[test]
    fn only_host_names_are_looked_up() {
        for url in ["http://10.0.0.1:2380", "https://[::1]:2380", "unix://member:2380", "invalid"] {
            assert_eq!(peer_url(url, true).name, None, "{url}");
        }
        assert_eq!(peer_url("https://member.test:2380", true).name.as_deref(), Some("member.test:2380"));
    }
}
