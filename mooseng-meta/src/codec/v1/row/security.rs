//! Encoding of the security policy and the nodes' certificates.

use bytes::Bytes;

use super::{FORMAT, RowValue, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::security::{Authority, NodeCertificate, NodeRole, Security, SharedKey, TlsMode};

impl Writer {
    pub(crate) fn tls_mode(&mut self, mode: TlsMode) {
        self.u8(match mode {
            TlsMode::Off => 0,
            TlsMode::Optional => 1,
            TlsMode::Required => 2,
        });
    }

    pub(crate) fn shared_key(&mut self, key: SharedKey) {
        self.u8(match key {
            SharedKey::Client => 1,
            SharedKey::Admin => 2,
            SharedKey::Server => 3,
        });
    }

    pub(crate) fn authority(&mut self, authority: &Authority) {
        self.bytes(&authority.certificate);
        self.bytes(&authority.sealed_key);
        self.var(authority.since);
    }

    pub(crate) fn node_certificate(&mut self, certificate: &NodeCertificate) {
        self.raw(&certificate.node);
        self.bytes(certificate.name.as_bytes());
        self.u8(match certificate.role {
            NodeRole::Client => 1,
            NodeRole::Master => 2,
            NodeRole::Chunkserver => 3,
            NodeRole::Admin => 4,
        });
        self.var(certificate.export.into());
        self.option(certificate.enrolled_with, Self::shared_key);
        self.time(certificate.issued);
        self.time(certificate.expires);
        self.raw(&certificate.authority);
    }
}

impl Reader<'_> {
    pub(crate) fn tls_mode(&mut self) -> Result<TlsMode, CodecError> {
        match self.u8()? {
            0 => Ok(TlsMode::Off),
            1 => Ok(TlsMode::Optional),
            2 => Ok(TlsMode::Required),
            _ => Err(CodecError::Value("TLS mode")),
        }
    }

    pub(crate) fn shared_key(&mut self) -> Result<SharedKey, CodecError> {
        match self.u8()? {
            1 => Ok(SharedKey::Client),
            2 => Ok(SharedKey::Admin),
            3 => Ok(SharedKey::Server),
            _ => Err(CodecError::Value("shared key")),
        }
    }

    pub(crate) fn authority(&mut self) -> Result<Authority, CodecError> {
        Ok(Authority { certificate: self.bytes()?, sealed_key: self.bytes()?, since: self.var()? })
    }

    pub(crate) fn node_certificate(&mut self) -> Result<NodeCertificate, CodecError> {
        Ok(NodeCertificate {
            node: self.array()?,
            name: self.text()?,
            role: match self.u8()? {
                1 => NodeRole::Client,
                2 => NodeRole::Master,
                3 => NodeRole::Chunkserver,
                4 => NodeRole::Admin,
                _ => return Err(CodecError::Value("role")),
            },
            export: self.narrow()?,
            enrolled_with: self.option(Self::shared_key)?,
            issued: self.time()?,
            expires: self.time()?,
            authority: self.array()?,
        })
    }
}

impl Security {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 1024);
        w.var(self.number);
        w.tls_mode(self.mode);
        w.list(&Vec::from_iter(&self.plaintext_regions), |w, region| w.bytes(region.as_bytes()));
        w.list(&Vec::from_iter(&self.revoked_keys), |w, key| w.shared_key(*key));
        w.list(&Vec::from_iter(&self.revoked_nodes), |w, (node, since)| {
            w.raw(node);
            w.var(*since);
        });
        w.each(&self.authorities, Writer::authority);
        w.finish().into()
    }
}

impl RowValue for Security {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let security = Self {
            number: r.var()?,
            mode: r.tls_mode()?,
            plaintext_regions: r.list(Reader::text)?.into_iter().collect(),
            revoked_keys: r.list(Reader::shared_key)?.into_iter().collect(),
            revoked_nodes: r.list(|r| Ok((r.array()?, r.var()?)))?.into_iter().collect(),
            authorities: r.list(Reader::authority)?,
        };
        r.finish(security)
    }
}

impl NodeCertificate {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 80 + self.name.len());
        w.node_certificate(self);
        w.finish().into()
    }
}

impl RowValue for NodeCertificate {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let certificate = r.node_certificate()?;
        r.finish(certificate)
    }
}
