//! The order of the tests that find what is wrong with the paths to a server. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::path::{Path, Segments};
use crate::schema::PathFault;

/// The result for each socket address that was tested.
pub type Diagnosis = BTreeMap<SocketAddr, PathFault>;

/// Tests the `paths` in order until one is usable, and then those of the `former` addresses that still have connections.
/// `test` opens a connection, and sends large messages both ways.
pub fn diagnose(paths: &[Path], former: &[Path], test: &mut dyn FnMut(&Path) -> PathFault) -> Diagnosis {
    let mut diagnosis = Diagnosis::new();
    for (position, path) in paths.iter().enumerate() {
        let fault = examine(path, test);
        diagnosis.insert(path.socket, fault);
        if !fault.is_usable() {
            continue;
        }
        // The connections on a failed path will be closed. A server that was busy or restarting must not cause that,
        // so the path has to fail again now that the server is known to answer.
        for earlier in paths[..position].iter().chain(former) {
            diagnosis.insert(earlier.socket, examine(earlier, test));
        }
        break;
    }
    diagnosis
}

/// Tests one path. If it connects but then carries nothing (`Silent`) or only short messages (`Stalls`), it may drop
/// large packets, so it is tested again with small segments.
fn examine(path: &Path, test: &mut dyn FnMut(&Path) -> PathFault) -> PathFault {
    let full = Path { segments: Segments::Full, ..path.clone() };
    let fault = test(&full);
    if !matches!(fault, PathFault::Silent | PathFault::Stalls) {
        return fault;
    }
    match test(&Path { segments: Segments::Small, ..path.clone() }) {
        PathFault::None => {}
        PathFault::Stalls => return PathFault::Stalls,
        _ => return fault,
    }
    // Small segments have passed, but the server may merely have woken up between the two tests. The size is the cause
    // only if full segments fail again.
    match test(&full) {
        PathFault::Silent | PathFault::Stalls => PathFault::NeedsSmallSegments,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::AddressKind;

    fn path(host: u8) -> Path {
        let socket = SocketAddr::from(([10, 0, 0, host], 1));
        Path { address: socket.to_string(), kind: AddressKind::First, socket, segments: Segments::Full }
    }

    fn faults(paths: &[Path], results: &[PathFault]) -> Vec<PathFault> {
        let mut results = results.iter();
        let diagnosis = diagnose(paths, &[], &mut |_| *results.next().unwrap());
        assert_eq!(results.next(), None);
        diagnosis.into_values().collect()
    }

    #[test]
    fn server_that_wakes_up_is_not_taken_for_a_broken_path() {
        use PathFault::{NeedsSmallSegments, NoAnswer, None, Silent, Stalls};
        assert_eq!(faults(&[path(1)], &[Silent, None, None]), [None]);
        assert_eq!(faults(&[path(1)], &[Stalls, None, Stalls]), [NeedsSmallSegments]);
        assert_eq!(faults(&[path(1)], &[Silent, Silent]), [Silent]);
        let three = [path(1), path(2), path(3)];
        assert_eq!(faults(&three, &[NoAnswer, None, None]), [None, None]);
        assert_eq!(faults(&three, &[NoAnswer, None, NoAnswer]), [NoAnswer, None]);
    }
}
