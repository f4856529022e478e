//! Creates users and logs in as them, for tests of a server with authentication.

use std::io;
use std::net::SocketAddr;

use prost::Message;

use crate::harness::client::{Client, expect_ok};
use crate::harness::proto::etcdserverpb as pb;

/// Calls `method` of the Auth service, such as `AuthEnable`, and discards the response.
///
/// # Errors
///
/// Fails if the transport fails, or if the server rejects the request.
pub fn call_auth(client: &mut Client, method: &str, request: &impl Message) -> io::Result<()> {
    expect_ok(client.call(&format!("/etcdserverpb.Auth/{method}"), request))
}

/// Adds a user that has the role `root`, and its own name as its password.
///
/// # Errors
///
/// Fails if the transport fails, or if the server rejects a request, for example because the user exists.
pub fn add_admin(client: &mut Client, name: &str) -> io::Result<()> {
    let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
    call_auth(client, "UserAdd", &user)?;
    let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
    call_auth(client, "UserGrantRole", &grant)
}

/// Returns a new client that is logged in as the user `name`, whose password must be the same as the name.
///
/// # Errors
///
/// Fails if the connection fails, or if the server rejects the credentials.
pub fn log_in(address: SocketAddr, name: &str) -> io::Result<Client> {
    let mut client = Client::open(address)?;
    let request = pb::AuthenticateRequest { name: name.into(), password: name.into() };
    let response: pb::AuthenticateResponse =
        expect_ok(client.call("/etcdserverpb.Auth/Authenticate", &request))?;
    client.token = Some(response.token);
    Ok(client)
}
