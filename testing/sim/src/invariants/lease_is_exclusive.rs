//! *While a master may serve reads, no master leads in a later term* (Ongaro §6.4.1). A deposed leader never replies
//! from memory, provided clock drift stays within the leases' allowance.

/// Checks a `master` that may serve reads in `term`; `latest` is the highest term that had a leader.
pub(crate) fn lease_is_exclusive(master: u64, term: u64, latest: u64) -> Option<String> {
    (latest > term).then(|| {
        format!("lease_is_exclusive: master {master} answers reads in term {term}, while another leads in {latest}")
    })
}
