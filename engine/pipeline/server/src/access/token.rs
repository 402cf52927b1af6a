//! Access tokens. A token is 256 random bits encoded as text, and the engine stores only its SHA-256 hash.

use eventstream_config::{TokenHash, hex_of};
use eventstream_protocol::TOKEN_PREFIX;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

/// A plaintext token. It is displayed once and never stored.
pub struct Token(String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}

/// Returns the SHA-256 hash by which the engine identifies `token`.
pub(crate) fn hash_of(token: &str) -> TokenHash {
    let mut hash = TokenHash::default();
    hash.copy_from_slice(digest(&SHA256, token.as_bytes()).as_ref());
    hash
}

impl Token {
    pub fn random() -> Result<Self, String> {
        let mut bits = TokenHash::default();
        SystemRandom::new()
            .fill(&mut bits)
            .map_err(|_| "cannot get random numbers from the operating system".to_owned())?;
        Ok(Self(format!("{TOKEN_PREFIX}{}", hex_of(&bits))))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn hash(&self) -> TokenHash {
        hash_of(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_matches_sha256sum() {
        // printf %s esc_1 | sha256sum
        let wanted = "2a8f62df43a8ae6891820c87df25cb590de690b51222cbe41ebb032db4fc33fb";
        assert_eq!(hex_of(&hash_of("esc_1")), wanted);
        let (one, other) = (Token::random().unwrap(), Token::random().unwrap());
        assert!(one.as_str() != other.as_str() && one.as_str().len() == TOKEN_PREFIX.len() + 64);
        assert_eq!(format!("{one:?}"), "Token");
    }
}
