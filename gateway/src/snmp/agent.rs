//! Reads the interfaces of one router, from the tables of IF-MIB (RFC 2863).
//!
//! Each poll and each retry has a new session. That discards late responses, rereads the secrets, and discovers the
//! boot count of an SNMPv3 agent that has restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use snmp2::v3::{Auth, AuthProtocol, Cipher, KeyExtension, Security};
use snmp2::{Error, Oid, SyncSession, Value};

use super::Poll;
use super::table::{Interface, TEXT_BYTES_MAX};
use crate::config::{Authentication, Privacy, Router, User};
use crate::targets::read_secret;

const IF_DESCR: &[u64] = &[1, 3, 6, 1, 2, 1, 2, 2, 1, 2];
const IF_SPEED: &[u64] = &[1, 3, 6, 1, 2, 1, 2, 2, 1, 5];
const IF_NAME: &[u64] = &[1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 1];
const IF_HIGH_SPEED: &[u64] = &[1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 15];
const IF_ALIAS: &[u64] = &[1, 3, 6, 1, 2, 1, 31, 1, 1, 1, 18];

/// Number of rows that each attempt requests. It shrinks, because firewalls often drop fragmented responses.
const ATTEMPT_ROWS: [u32; 3] = [20, 10, 4];
/// These limits stop a walk that never completes.
const INTERFACES_MAX: usize = 100_000;
const POLL_TIMEOUT: Duration = Duration::from_secs(900);

pub fn interfaces(router: &Router, timeout: Duration) -> Poll {
    let mut walker = Walker { router, timeout, session: None, deadline: Instant::now() + POLL_TIMEOUT };
    let (mut long_names, mut names) = (walker.column(IF_DESCR, text)?, walker.column(IF_NAME, text)?);
    let mut aliases = walker.column(IF_ALIAS, text)?;
    let (speeds, high_speeds) = (walker.column(IF_SPEED, gauge)?, walker.column(IF_HIGH_SPEED, gauge)?);
    let indexes = BTreeSet::from_iter(long_names.keys().chain(names.keys()).copied());
    if indexes.is_empty() {
        return Err("the agent lists no interfaces; add IF-MIB to the view of this community or user".to_owned());
    }
    let interface = |index| {
        let [bits, megabits] = [&speeds, &high_speeds].map(|column| column.get(&index).copied().flatten());
        Interface {
            index,
            name: names.remove(&index).flatten().or(long_names.remove(&index).flatten()).unwrap_or_default(),
            description: aliases.remove(&index).flatten().unwrap_or_default(),
            bits_per_s: speed(bits, megabits),
        }
    };
    Ok(indexes.into_iter().map(interface).collect())
}

fn text(value: &Value<'_>) -> Option<Vec<u8>> {
    let Value::OctetString(bytes @ [_, ..]) = value else { return None };
    Some(bytes[..bytes.len().min(TEXT_BYTES_MAX)].to_vec())
}

/// Reads a speed. It is 0 if it is unknown, and the maximum if it does not fit.
fn gauge(value: &Value<'_>) -> Option<u64> {
    let Value::Unsigned32(speed) = *value else { return None };
    (speed != 0 && speed != u32::MAX).then_some(speed.into())
}

/// Prefers `ifHighSpeed`, unless that is only `ifSpeed` rounded to Mbit/s.
fn speed(bits: Option<u64>, megabits: Option<u64>) -> Option<u64> {
    const MEGA: u64 = 1_000_000;
    megabits.map(|high| high * MEGA).filter(|high| bits.is_none_or(|bits| bits.abs_diff(*high) >= MEGA)).or(bits)
}

/// The values of a column, by interface index.
type Column<T> = BTreeMap<u32, T>;

struct Walker<'a> {
    router: &'a Router,
    timeout: Duration,
    session: Option<Box<SyncSession>>,
    deadline: Instant,
}

impl Walker<'_> {
    fn column<T>(&mut self, oid: &[u64], read: fn(&Value<'_>) -> T) -> Result<Column<T>, String> {
        let (mut rows, mut attempt) = (Column::new(), 0);
        while rows.len() <= INTERFACES_MAX && Instant::now() < self.deadline {
            match self.extend(&mut rows, oid, read, ATTEMPT_ROWS[attempt]) {
                Ok(true) => return Ok(rows),
                Ok(false) => attempt = 0,
                Err(error) if attempt + 1 == ATTEMPT_ROWS.len() => return Err(error),
                Err(_) => (attempt, self.session) = (attempt + 1, None),
            }
        }
        Err(format!("the agent lists over {INTERFACES_MAX} interfaces, or needs over {POLL_TIMEOUT:?} for them"))
    }

    /// Requests the next `count` rows. Returns whether the column is complete.
    fn extend<T>(
        &mut self,
        rows: &mut Column<T>,
        oid: &[u64],
        read: fn(&Value<'_>) -> T,
        count: u32,
    ) -> Result<bool, String> {
        let session = match &mut self.session {
            Some(session) => session,
            none => none.insert(connect(self.router, self.timeout)?),
        };
        let last = Vec::from_iter(oid.iter().copied().chain(rows.keys().next_back().map(|index| u64::from(*index))));
        let (last, row_count) = (Oid::from(&last).map_err(|error| format!("{error:?}"))?, rows.len());
        let response = match session.getbulk(&[&last], 0, count) {
            // An agent may reveal its time only to an authenticated request (RFC 3414, section 4).
            Err(Error::AuthUpdated) => session.getbulk(&[&last], 0, count),
            response => response,
        };
        let response = response.map_err(describe)?;
        if response.error_status != 0 {
            return Err(format!(
                "the agent responds with error-status {}; check its access rules",
                response.error_status
            ));
        }
        for (name, value) in response.varbinds {
            let name = Vec::from_iter(name.iter().into_iter().flatten());
            let index = match name.strip_prefix(oid) {
                _ if matches!(value, Value::EndOfMibView) => return Ok(true),
                None if *name > *oid => return Ok(true),
                Some(&[index]) => u32::try_from(index).ok().filter(|index| Some(index) > rows.keys().next_back()),
                _ => None,
            };
            rows.insert(index.ok_or("the agent's interface indexes are invalid or out of order")?, read(&value));
        }
        if rows.len() > row_count { Ok(false) } else { Err("the agent's response is empty".to_owned()) }
    }
}

fn connect(router: &Router, timeout: Duration) -> Result<Box<SyncSession>, String> {
    // An unpredictable request id makes a response harder to forge.
    let (address, id) = (router.address(), (RandomState::new().hash_one(0) >> 34) as i32);
    let session = match &router.v3 {
        Some(user) => SyncSession::new_v3(address, Some(timeout), id, security(user)?),
        None => SyncSession::new_v2c(address, &secret(&router.community, &router.community_file)?, Some(timeout), id),
    };
    let mut session = Box::new(session.map_err(|error| error.to_string())?);
    session.init().map_err(describe)?;
    Ok(session)
}

fn security(user: &User) -> Result<Security, String> {
    let password = secret(&user.auth_password, &user.auth_password_file)?;
    let security = Security::new(user.username.as_bytes(), &password).with_auth_protocol(match user.auth {
        Authentication::Md5 => AuthProtocol::Md5,
        Authentication::Sha1 => AuthProtocol::Sha1,
        Authentication::Sha224 => AuthProtocol::Sha224,
        Authentication::Sha256 => AuthProtocol::Sha256,
        Authentication::Sha384 => AuthProtocol::Sha384,
        Authentication::Sha512 => AuthProtocol::Sha512,
    });
    let (cipher, extension) = match user.privacy {
        Privacy::None => return Ok(security.with_auth(Auth::AuthNoPriv)),
        Privacy::Aes128 => (Cipher::Aes128, KeyExtension::Blumenthal),
        Privacy::Aes192 => (Cipher::Aes192, KeyExtension::Blumenthal),
        Privacy::Aes256 => (Cipher::Aes256, KeyExtension::Blumenthal),
        Privacy::Aes192Cisco => (Cipher::Aes192, KeyExtension::Reeder),
        Privacy::Aes256Cisco => (Cipher::Aes256, KeyExtension::Reeder),
    };
    let privacy_password = secret(&user.privacy_password, &user.privacy_password_file)?;
    Ok(security.with_auth(Auth::AuthPriv { cipher, privacy_password }).with_key_extension_method(extension))
}

fn secret(text: &Option<String>, file: &Option<PathBuf>) -> Result<Vec<u8>, String> {
    let secret = file.as_deref().map(read_secret).transpose()?.or(text.clone()).filter(|secret| !secret.is_empty());
    Ok(secret.ok_or("the community or a password is empty")?.into_bytes())
}

fn describe(error: Error) -> String {
    match error {
        // An agent ignores a request with a wrong community, or one that it cannot decrypt.
        Error::Receive => "no response; check the address, the router's access list, and the credentials".to_owned(),
        Error::AuthFailure(kind) => format!("authentication failed ({kind}); check the user, protocols and passwords"),
        other => other.to_string(),
    }
}
