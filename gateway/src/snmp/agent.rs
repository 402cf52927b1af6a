//! Reads the interfaces of one router, from the tables of IF-MIB (RFC 2863).
//!
//! Each poll and each retry has a new session. That discards late responses, rereads the secrets, and discovers the
//! boot count of an SNMPv3 agent that has restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use async_snmp::{
    Auth, AuthProtocol, Client, Error, ErrorKind, MasterKeys, Oid, PrivProtocol, Retry, UdpClient, UsmConfig, Value,
};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::Poll;
use super::table::{Interface, Interfaces, TEXT_BYTES_MAX};
use crate::config::{Authentication, Privacy, Router, User};
use crate::targets::read_secret;

const IF_DESCR: &[u32] = &[1, 3, 6, 1, 2, 1, 2, 2, 1, 2];
const IF_SPEED: &[u32] = &[1, 3, 6, 1, 2, 1, 2, 2, 1, 5];
const IF_NAME: &[u32] = &[1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 1];
const IF_HIGH_SPEED: &[u32] = &[1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 15];
const IF_ALIAS: &[u32] = &[1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 18];

/// Number of rows per request. It shrinks after each failure, because firewalls often drop fragmented responses.
const REQUEST_ROWS: u32 = 20;
const ATTEMPTS_MAX: usize = 3;
/// These limits stop a walk that never completes.
const INTERFACES_MAX: usize = 100_000;
const POLL_TIMEOUT: Duration = Duration::from_secs(900);

pub async fn interfaces(router: &Router, timeout: Duration) -> Poll {
    let mut walker =
        Walker { router, timeout, session: None, request_rows: REQUEST_ROWS, deadline: Instant::now() + POLL_TIMEOUT };
    let long_names = walker.column("ifDescr", IF_DESCR, text).await;
    long_names.error.clone().map_or(Ok(()), Err)?;
    let names = walker.column("ifName", IF_NAME, text).await;
    let speeds = walker.column("ifSpeed", IF_SPEED, gauge).await;
    let high_speeds = walker.column("ifHighSpeed", IF_HIGH_SPEED, gauge).await;
    let aliases = walker.column("ifAlias", IF_ALIAS, text).await;
    let indexes =
        BTreeSet::from_iter(long_names.rows.keys().chain(names.rows.keys().filter(|_| names.error.is_none())).copied());
    if indexes.is_empty() {
        let advice = "the agent lists no interfaces; add IF-MIB to the view of this community or user";
        return Err(names.error.unwrap_or(advice.to_owned()));
    }
    let interface = |index| Interface {
        index,
        name: names.get(index).or(long_names.get(index)).unwrap_or_default(),
        description: aliases.get(index).unwrap_or_default(),
        bits_per_s: speed(speeds.get(index), high_speeds.get(index)),
        is_unread: [
            names.is_unread(index),
            aliases.is_unread(index),
            high_speeds.is_unread(index) || speeds.is_unread(index) && high_speeds.get(index).is_none(),
        ],
    };
    let all = indexes.into_iter().map(interface).collect();
    let errors = [names.error, speeds.error, high_speeds.error, aliases.error].into_iter().flatten().collect();
    Ok(Interfaces { all, errors })
}

fn text(value: &Value) -> Option<Vec<u8>> {
    let bytes = value.as_bytes().filter(|bytes| !bytes.is_empty())?;
    Some(bytes[..bytes.len().min(TEXT_BYTES_MAX)].to_vec())
}

/// Reads a speed. It is 0 if it is unknown, and the maximum if it does not fit.
fn gauge(value: &Value) -> Option<u64> {
    let speed = value.as_u32()?;
    (speed != 0 && speed != u32::MAX).then_some(speed.into())
}

/// Prefers `ifHighSpeed`, unless that is only `ifSpeed` rounded to Mbit/s.
fn speed(bits: Option<u64>, megabits: Option<u64>) -> Option<u64> {
    const MEGA: u64 = 1_000_000;
    megabits.map(|high| high * MEGA).filter(|high| bits.is_none_or(|bits| bits.abs_diff(*high) >= MEGA)).or(bits)
}

#[derive(Default)]
struct Column<T> {
    /// The values, by interface index.
    rows: BTreeMap<u32, Option<T>>,
    /// The index after which the walk continues. It need not be the highest, because some agents do not sort their rows.
    last_index: Option<u32>,
    /// The reason why the walk is incomplete.
    error: Option<String>,
}

impl<T: Clone> Column<T> {
    fn get(&self, index: u32) -> Option<T> {
        self.rows.get(&index)?.clone()
    }

    fn is_unread(&self, index: u32) -> bool {
        self.error.is_some() && !self.rows.contains_key(&index)
    }
}

struct Walker<'a> {
    router: &'a Router,
    timeout: Duration,
    session: Option<UdpClient>,
    request_rows: u32,
    deadline: Instant,
}

impl Walker<'_> {
    async fn column<T: Default>(&mut self, name: &str, oid: &[u32], read: fn(&Value) -> Option<T>) -> Column<T> {
        let (mut column, request_rows) = (Column::default(), self.request_rows);
        if let Err(error) = self.walk(&mut column, oid, read).await {
            column.error = Some(format!("{error} (reading {name})"));
            // Smaller requests have not helped.
            (self.session, self.request_rows) = (None, request_rows);
        }
        column
    }

    async fn walk<T>(
        &mut self,
        column: &mut Column<T>,
        oid: &[u32],
        read: fn(&Value) -> Option<T>,
    ) -> Result<(), String> {
        let mut attempt = 0;
        while column.rows.len() <= INTERFACES_MAX && Instant::now() < self.deadline {
            match self.extend(column, oid, read, self.request_rows).await {
                Ok(true) => return Ok(()),
                Ok(false) => attempt = 0,
                Err(error) if attempt + 1 == ATTEMPTS_MAX => return Err(error),
                Err(_) => {
                    (attempt, self.session, self.request_rows) = (attempt + 1, None, (self.request_rows / 4).max(1))
                }
            }
        }
        Err(format!("the agent lists over {INTERFACES_MAX} interfaces, or needs over {POLL_TIMEOUT:?} for them"))
    }

    /// Requests the next `count` rows. Returns whether the column is complete.
    async fn extend<T>(
        &mut self,
        Column { rows, last_index, .. }: &mut Column<T>,
        oid: &[u32],
        read: fn(&Value) -> Option<T>,
        count: u32,
    ) -> Result<bool, String> {
        let session = match &mut self.session {
            Some(session) => session,
            none => none.insert(connect(self.router, self.timeout).await?),
        };
        let (last, row_count) = (Oid::new(oid.iter().copied().chain(*last_index)), rows.len());
        for found in session.get_bulk(&[last], 0, count).await.map_err(|error| describe(&error))? {
            let (name, value) = (found.oid.arcs(), &found.value);
            let index = match name.strip_prefix(oid) {
                _ if matches!(value, Value::EndOfMibView) => return Ok(true),
                None if *name > *oid => return Ok(true),
                Some(&[index]) if !rows.contains_key(&index) => index,
                _ => return Err("the agent's interface indexes are invalid or repeated".to_owned()),
            };
            rows.insert(*last_index.insert(index), read(value));
        }
        if rows.len() > row_count { Ok(false) } else { Err("the agent's response is empty".to_owned()) }
    }
}

async fn connect(router: &Router, timeout: Duration) -> Result<UdpClient, String> {
    let auth = match &router.v3 {
        Some(user) => {
            // A key takes a megabyte of hashing, during which other routers' requests would time out.
            static TURN: Mutex<()> = Mutex::const_new(());
            let (_turn, own) = (TURN.lock().await, user.clone());
            let keys = spawn_blocking(move || keys(&own)).await.map_err(|error| error.to_string())??;
            UsmConfig::new(user.username.clone()).with_master_keys(keys).map_err(|error| error.to_string())?.into()
        }
        None => Auth::v2c(secret(&router.community, &router.community_file)?),
    };
    let client = Client::builder(router.address(), auth).request_timeout(timeout).retry(Retry::none());
    client.connect().await.map_err(|error| describe(&error))
}

fn keys(user: &User) -> Result<MasterKeys, String> {
    let password = secret(&user.auth_password, &user.auth_password_file)?;
    let auth = match user.auth {
        Authentication::Md5 => AuthProtocol::Md5,
        Authentication::Sha1 => AuthProtocol::Sha1,
        Authentication::Sha224 => AuthProtocol::Sha224,
        Authentication::Sha256 => AuthProtocol::Sha256,
        Authentication::Sha384 => AuthProtocol::Sha384,
        Authentication::Sha512 => AuthProtocol::Sha512,
    };
    let keys = MasterKeys::new(auth, &password).map_err(|error| error.to_string())?;
    let cipher = match user.privacy {
        Privacy::None => return Ok(keys),
        Privacy::Aes128 => PrivProtocol::Aes128,
        Privacy::Aes192 => PrivProtocol::Aes192Blumenthal,
        Privacy::Aes256 => PrivProtocol::Aes256Blumenthal,
        Privacy::Aes192Cisco => PrivProtocol::Aes192Reeder,
        Privacy::Aes256Cisco => PrivProtocol::Aes256Reeder,
    };
    let privacy_password = secret(&user.privacy_password, &user.privacy_password_file)?;
    keys.with_privacy(cipher, &privacy_password).map_err(|error| error.to_string())
}

fn secret(text: &Option<String>, file: &Option<PathBuf>) -> Result<Vec<u8>, String> {
    let secret = file.as_deref().map(read_secret).transpose()?.or(text.clone()).filter(|secret| !secret.is_empty());
    Ok(secret.ok_or("the community or a password is empty")?.into_bytes())
}

fn describe(error: &Error) -> String {
    match error.kind() {
        // An agent ignores a request with a wrong community, or one that it cannot decrypt.
        ErrorKind::Timeout => {
            "no response, or an invalid one; check the address, the router's access list, and the credentials"
                .to_owned()
        }
        ErrorKind::Auth | ErrorKind::Report => {
            "authentication failed; check the user, protocols and passwords".to_owned()
        }
        _ => error.to_string(),
    }
}
