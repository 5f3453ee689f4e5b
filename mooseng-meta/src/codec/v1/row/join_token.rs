//! Encoding of join tokens.

use bytes::Bytes;

use super::{FORMAT, RowValue, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::join_token::{JoinToken, TokenUse};

/// Set in the roles if an export's id follows them.
const HAS_EXPORT: u8 = 0x80;

impl Writer {
    pub(crate) fn join_token(&mut self, token: &JoinToken) {
        self.var(token.id);
        if token.export == 0 {
            self.u8(token.roles);
        } else {
            self.u8(token.roles | HAS_EXPORT);
            self.var(token.export.into());
        }
        self.time(token.created);
        self.time(token.expires);
        self.var(token.uses_max.into());
        self.u8(token.revoked.into());
        self.each(&token.uses, Self::token_use);
    }

    pub(crate) fn token_use(&mut self, used: &TokenUse) {
        self.raw(&used.node_key);
        self.bytes(used.host.as_bytes());
        self.var(used.master.into());
    }
}

impl Reader<'_> {
    pub(crate) fn join_token(&mut self) -> Result<JoinToken, CodecError> {
        let id = self.var()?;
        let roles = self.u8()?;
        let export = if roles & HAS_EXPORT == 0 { 0 } else { self.narrow()? };
        if roles & HAS_EXPORT != 0 && export == 0 {
            return Err(CodecError::Value("export"));
        }
        Ok(JoinToken {
            id,
            roles: roles & !HAS_EXPORT,
            export,
            created: self.time()?,
            expires: self.time()?,
            uses_max: self.narrow()?,
            revoked: self.bool()?,
            uses: self.list(Self::token_use)?,
        })
    }

    pub(crate) fn token_use(&mut self) -> Result<TokenUse, CodecError> {
        Ok(TokenUse { node_key: self.array()?, host: self.text()?, master: self.narrow()? })
    }
}

impl JoinToken {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 32 + 64 * self.uses.len());
        w.join_token(self);
        w.finish().into()
    }
}

impl RowValue for JoinToken {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let token = r.join_token()?;
        r.finish(token)
    }
}
