//! Asks the name servers in `/etc/resolv.conf` for the records that the C library cannot return.
//!
//! The rules are those of Go's resolver, with which etcd makes the same queries. The `domain` crate sends each query,
//! but it applies no search list to it, gives up reading the file at the first line that it does not know, and takes
//! the answer of whichever server is fastest.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use domain::base::iana::{Rcode, Rtype};
use domain::base::name::{Name, ParsedName};
use domain::rdata::{Ptr, Srv};
use domain::resolv::StubResolver;
use domain::resolv::stub::Answer;
use domain::resolv::stub::conf::{ResolvConf, ResolvOptions, ServerConf};

/// The highest value of the option `ndots` that takes effect; see `resolv.conf(5)`.
const NDOTS_MAX: usize = 15;

/// The name servers of the host, and its rules for completing names. All lookups block until they are complete.
#[derive(Debug)]
pub(crate) struct NameServers {
    servers: Vec<ServerConf>,
    options: ResolvOptions,
    /// The domains that are appended to a name that does not end in a dot. They have no trailing dot themselves.
    search: Vec<String>,
}

impl NameServers {
    /// Reads the host's settings. Without any, the name server is the host itself.
    pub(crate) fn of_host() -> NameServers {
        let file = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        NameServers::parse(&String::from_utf8_lossy(&file), &host_name)
    }

    /// Reads the settings in `file`, and ignores each one that is unknown or malformed.
    fn parse(file: &str, host_name: &str) -> NameServers {
        let (mut conf, mut search) = (ResolvConf::new(), Vec::new());
        for line in file.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            let mut apply = |value: &str| drop(conf.parse(&mut format!("{} {value}", words[0]).as_bytes()));
            match words[..] {
                // The library would look up anything else as a host name. An IPv6 address may have a zone.
                ["nameserver", address, ..]
                    if address.split('%').next().is_some_and(|address| address.parse::<IpAddr>().is_ok()) =>
                {
                    apply(address);
                }
                ["options", ref options @ ..] => options.iter().copied().for_each(apply),
                ["domain", domain, ..] => search = vec![domain],
                ["search", ref domains @ ..] => {
                    search = domains.iter().copied().filter(|domain| *domain != ".").collect()
                }
                _ => {}
            }
        }
        if search.is_empty() {
            search.extend(host_name.split_once('.').map(|(_, domain)| domain));
        }
        let search = search.into_iter().map(|domain| domain.trim_end_matches('.'));
        conf.options.timeout = conf.options.timeout.max(Duration::from_secs(1));
        conf.finalize();
        NameServers {
            servers: conf.servers,
            options: conf.options,
            search: search.filter(|domain| !domain.is_empty()).map(str::to_owned).collect(),
        }
    }

    /// Returns the hosts and ports in the SRV records of `name`, in order of priority.
    ///
    /// # Errors
    ///
    /// Fails unless some completion of `name` has such records.
    pub(crate) fn look_up_srv(&self, name: &str) -> io::Result<Vec<(String, u16)>> {
        let mut failure = None;
        for name in self.completions(name) {
            match self.srv_targets(&name) {
                Ok(targets) if targets.is_empty() => {}
                Ok(targets) => return Ok(targets),
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| io::Error::other("no such host")))
    }

    /// Returns the names in all PTR records of `address`, which may be none.
    ///
    /// # Errors
    ///
    /// Fails if no name server answers.
    pub(crate) fn look_up_ptr(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let name = Name::reverse_from_addr(address).map_err(io::Error::other)?;
        let response = self.query(&name, Rtype::PTR)?;
        let records = response.answer().map_err(io::Error::other)?.limit_to::<Ptr<ParsedName<_>>>();
        Ok(records.flatten().map(|record| record.data().ptrdname().to_string()).collect())
    }

    /// Returns the full names that `name` may stand for, in the order in which they are tried.
    fn completions(&self, name: &str) -> Vec<Name<Vec<u8>>> {
        let search = self.search.iter().filter(|_| !name.ends_with('.'));
        let mut names: Vec<String> = search.map(|domain| format!("{name}.{domain}")).collect();
        let has_enough_dots = name.matches('.').count() >= self.options.ndots.min(NDOTS_MAX);
        names.insert(if has_enough_dots { 0 } else { names.len() }, name.to_owned());
        // A name that is malformed or too long has no records.
        names.iter().filter_map(|name| name.parse().ok()).collect()
    }

    fn srv_targets(&self, name: &Name<Vec<u8>>) -> io::Result<Vec<(String, u16)>> {
        let response = self.query(name, Rtype::SRV)?;
        let records = response.answer().map_err(io::Error::other)?.limit_to::<Srv<ParsedName<_>>>();
        let mut targets: Vec<(u16, (String, u16))> = records
            .flatten()
            .map(|record| {
                (record.data().priority(), (record.data().target().to_string(), record.data().port()))
            })
            .collect();
        targets.sort();
        Ok(targets.into_iter().map(|(_, target)| target).collect())
    }

    /// Asks the servers in their order until one has the records, or says that there are none. The order matters,
    /// because a private name server is often followed by a public one that denies all private names.
    fn query(&self, name: &Name<Vec<u8>>, kind: Rtype) -> io::Result<Answer> {
        let mut failure = io::Error::from(io::ErrorKind::TimedOut);
        for server in (0..self.options.attempts.max(1)).flat_map(|_| &self.servers) {
            let conf = ResolvConf { servers: vec![server.clone()], options: self.options.clone() };
            let question = (name.clone(), kind);
            match StubResolver::run_with_conf(conf, |resolver| async move { resolver.query(question).await })
            {
                Ok(response) if is_final(&response) => return Ok(response),
                Ok(_) => {
                    failure = io::Error::other(format!("the name server {} cannot answer", server.addr.ip()))
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// Returns whether `response` settles its question. An empty one does not if it only refers to other servers.
fn is_final(response: &Answer) -> bool {
    let header = response.header();
    let is_referral = !header.aa() && !header.ra() && response.header_counts().ancount() == 0;
    header.rcode() == Rcode::NXDOMAIN || (header.rcode() == Rcode::NOERROR && !is_referral)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use domain::base::{Message, MessageBuilder};
    use domain::resolv::stub::conf::Transport;

    use super::*;

    #[test]
    fn name_is_completed_by_the_rules_of_go() {
        for (file, host_name, name, expected) in [
            ("", "host", "a.b", "a.b"),
            ("", "host.x.y", "a.b", "a.b a.b.x.y"),
            ("search .", "host.x", "a", "a.x a"),
            ("search x y.", "host.z", "a.b", "a.b a.b.x a.b.y"),
            ("search x y\noptions ndots:2", "host", "a.b", "a.b.x a.b.y a.b"),
            ("search x y\noptions ndots:5", "host", "a.b.", "a.b"),
            ("search x\ndomain y", "host", "a", "a.y a"),
            ("domain y\nsearch x\n#search z\n;search z", "host", "a", "a.x a"),
            (
                "lookup file\n \n  # text\n search x..y z\noptions timeout:x ndots:2",
                "host",
                "a.b",
                "a.b.z a.b",
            ),
        ] {
            let names = NameServers::parse(file, host_name).completions(name);
            assert_eq!(names.iter().map(Name::to_string).collect::<Vec<_>>().join(" "), expected, "{file}");
        }
    }

    #[test]
    fn unknown_line_hides_no_name_server() {
        let file = "family inet4\nnameserver text\nnameserver 192.0.2.1 # the first\nnameserver 2001:db8::1";
        let servers = NameServers::parse(file, "host").servers;
        let addresses: Vec<_> = servers.iter().map(|server| server.addr.to_string()).collect();
        assert_eq!(addresses, ["192.0.2.1:53", "[2001:db8::1]:53"]);
    }

    /// Starts a name server on loopback. It has a record for the name `known`, and answers `otherwise` for all others.
    fn start_server(known: &'static str, otherwise: Rcode) -> ServerConf {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let server = ServerConf::new(socket.local_addr().unwrap(), Transport::UdpTcp);
        std::thread::spawn(move || {
            let mut buffer = [0; 1500];
            while let Ok((len, client)) = socket.recv_from(&mut buffer) {
                let request = Message::from_octets(buffer[..len].to_vec()).unwrap();
                let question = request.sole_question().unwrap();
                let is_known = question.qname().to_string() == known;
                let code = if is_known { Rcode::NOERROR } else { otherwise };
                let mut response = MessageBuilder::new_vec().start_answer(&request, code).unwrap();
                response.header_mut().set_ra(true);
                let target: Name<Vec<u8>> = "member.test".parse().unwrap();
                if is_known && question.qtype() == Rtype::SRV {
                    response.push((question.qname(), 1, Srv::new(0, 0, 2380, target))).unwrap();
                } else if is_known {
                    response.push((question.qname(), 1, Ptr::new(target))).unwrap();
                }
                socket.send_to(response.as_slice(), client).unwrap();
            }
        });
        server
    }

    fn name_servers(servers: Vec<ServerConf>) -> NameServers {
        NameServers { servers, ..NameServers::parse("search x y\noptions ndots:5 timeout:30", "host") }
    }

    #[test]
    fn search_continues_until_a_name_has_records() {
        for otherwise in [Rcode::NXDOMAIN, Rcode::NOERROR, Rcode::SERVFAIL, Rcode::REFUSED] {
            for known in ["a.b.x", "a.b.y", "a.b"] {
                let found = name_servers(vec![start_server(known, otherwise)]).look_up_srv("a.b");
                assert_eq!(found.unwrap(), [("member.test".to_owned(), 2380)], "{known} after {otherwise}");
            }
        }
        let error = name_servers(vec![start_server("a.b.z", Rcode::NXDOMAIN)]).look_up_srv("a.b");
        assert_eq!(error.unwrap_err().to_string(), "no such host");
    }

    #[test]
    fn next_server_is_asked_only_if_one_cannot_answer() {
        for (first, count) in [(Rcode::SERVFAIL, 1), (Rcode::REFUSED, 1), (Rcode::NXDOMAIN, 0)] {
            let servers =
                vec![start_server("", first), start_server("1.2.0.192.in-addr.arpa", Rcode::NXDOMAIN)];
            let found = name_servers(servers).look_up_ptr(IpAddr::from([192, 0, 2, 1]));
            assert_eq!(found.unwrap(), vec!["member.test"; count], "{first}");
        }
    }
}
