//! Changes addresses in the text of a configuration file, and keeps its comments and other keys. Pure.

use anyhow::Context as _;
use mooseng_env::config::{self, Spanned};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::address::{Address, CHUNKSERVER_PORT, MASTER_PORT};
use serde::Deserialize;
use toml::Value;

use super::location::{FurtherAddresses, Location};
use super::master_list::{master_addresses, master_list};

/// The keys that hold addresses. `Spanned` gives a value's *place*, its range of bytes in the text.
#[derive(Deserialize)]
struct Addresses {
    id: Option<u64>,
    listen: Option<Spanned<String>>,
    advertise: Option<Spanned<String>>,
    storage_address: Option<Spanned<String>>,
    other_addresses: Option<Spanned<Vec<String>>>,
    masters: Option<Spanned<Vec<String>>>,
    peers: Option<Spanned<Vec<Peer>>>,
}

#[derive(Deserialize)]
struct Peer {
    id: u64,
    #[serde(default)]
    name: String,
    address: Spanned<String>,
}

impl Location {
    pub(crate) fn of(text: &str, role: Role) -> anyhow::Result<Self> {
        Self::with_default_port(text, if role == Role::Master { MASTER_PORT } else { CHUNKSERVER_PORT })
    }

    pub(crate) fn with_default_port(text: &str, port: u16) -> anyhow::Result<Self> {
        let file: Addresses = config::parse(text)?;
        let id = file.id.unwrap_or(1);
        let listen =
            Address::parse(file.listen.as_ref().map_or("127.0.0.1", |listen| listen.get_ref()), port)?;
        // A master announces the address of its own entry in `peers`, if it has one.
        let own = file.peers.iter().flat_map(Spanned::get_ref).find(|peer| peer.id == id);
        let announced = match (own, file.advertise.filter(|advertise| !advertise.get_ref().is_empty())) {
            (Some(own), _) => Address::parse(own.address.get_ref(), port)?,
            (None, Some(advertise)) => Address::parse(advertise.get_ref(), listen.port())?,
            (None, None) => listen.clone(),
        };
        let storage = file.storage_address.as_ref().map(Spanned::get_ref).filter(|text| !text.is_empty());
        let lists = file.other_addresses.iter().flat_map(Spanned::get_ref);
        let others = lists.flat_map(|list| list.split([',', ';', ' '])).filter(|text| !text.is_empty());
        let further = FurtherAddresses {
            storage: storage.map(|text| Address::parse(text, 0)).transpose()?,
            others: others.map(|text| Address::parse(text, 0)).collect::<Result<_, _>>()?,
        };
        Ok(Self { id, listen, announced, further })
    }
}

/// Replaces the value at `place`, or adds the key before any table.
fn set<T>(text: &str, key: &str, place: Option<&Spanned<T>>, value: &str) -> String {
    let mut new = text.to_owned();
    if let Some(place) = place {
        new.replace_range(place.span(), value);
    } else {
        let comments =
            text.split_inclusive('\n').take_while(|line| line.starts_with('#') && line.ends_with('\n'));
        new.insert_str(comments.map(str::len).sum(), &format!("{key} = {value}\n"));
    }
    new
}

/// Removes the key whose value is at `place`, because earlier releases refuse even an empty one. Its comment stays.
fn remove(text: &str, place: &Spanned<Value>) -> String {
    let line_start = text[..place.span().start].rfind('\n').map_or(0, |at| at + 1);
    let rest = text[place.span().end..].trim_start_matches([' ', '\t', '\r']);
    format!("{}{}", &text[..line_start], rest.strip_prefix('\n').unwrap_or(rest))
}

/// Sets or removes `storage_address` and `other_addresses`.
pub(crate) fn with_further(text: &str, further: &FurtherAddresses) -> anyhow::Result<String> {
    #[derive(Deserialize)]
    struct Places {
        storage_address: Option<Spanned<Value>>,
        other_addresses: Option<Spanned<Value>>,
    }
    let mut text = text.to_owned();
    for (key, value) in further.keys() {
        let places: Places = config::parse(&text)?;
        let place = if key == "storage_address" { places.storage_address } else { places.other_addresses };
        match (value, place) {
            (Some(value), Some(place)) if value == *place.get_ref() => {}
            (Some(value), place) => text = set(&text, key, place.as_ref(), &value.to_string()),
            (None, Some(place)) => text = remove(&text, &place),
            (None, None) => {}
        }
    }
    Ok(text)
}

/// Adds a key that the text lacks.
pub(crate) fn with_new_key(text: &str, key: &str, value: &Value) -> String {
    set::<()>(text, key, None, &value.to_string())
}

fn quoted(text: &impl ToString) -> String {
    Value::from(text.to_string()).to_string()
}

/// Sets `listen`, and `advertise` if it is there or needed.
pub(crate) fn with_location(text: &str, to: &Location) -> anyhow::Result<String> {
    let text = set(text, "listen", config::parse::<Addresses>(text)?.listen.as_ref(), &quoted(&to.listen));
    Ok(match config::parse::<Addresses>(&text)?.advertise {
        None if to.listen == to.announced => text,
        place => set(&text, "advertise", place.as_ref(), &quoted(&to.announced)),
    })
}

/// Sets `masters`. Comments within the list stay there.
pub(crate) fn with_masters(text: &str, masters: &[String]) -> anyhow::Result<String> {
    let place = config::parse::<Addresses>(text)?.masters;
    if place.as_ref().is_some_and(|place| place.get_ref() == masters) {
        return Ok(text.to_owned());
    }
    Ok(set_list(text, "masters", place.as_ref(), &Value::from(masters.to_vec()).to_string()))
}

/// Makes a role's list of masters name exactly these. Fails for `[[peers]]` tables.
pub(crate) fn with_members(
    text: &str,
    role: Role,
    members: &[pb::JoinPeer],
    detours: &[String],
) -> anyhow::Result<String> {
    if role != Role::Master {
        return with_masters(text, &master_addresses(members, detours));
    }
    let place = config::parse::<Addresses>(text)?.peers;
    let (key, list) = master_list(role, members, detours);
    let has_tables = place.as_ref().is_some_and(|place| text[place.span().start..].starts_with("[["));
    anyhow::ensure!(!has_tables, "`peers` is written as tables");
    Ok(set_list(text, key, place.as_ref(), &list))
}

/// Like `set`, for a list. The comments within the old list move to the start of the new one.
fn set_list<T>(text: &str, key: &str, place: Option<&Spanned<T>>, list: &str) -> String {
    let lines = place.iter().flat_map(|place| text[place.span()].lines());
    let comments: String =
        lines.filter_map(|line| Some(format!("  #{}\n", line.split_once('#')?.1))).collect();
    set(text, key, place, &list.replacen('[', &format!("[{comments}"), 1))
}

/// Gives these `peers` their addresses, adds those that are missing, and drops others that had one of the addresses.
pub(crate) fn with_peers(text: &str, wanted: &[pb::JoinPeer]) -> anyhow::Result<String> {
    let mut text = text.to_owned();
    for peer in wanted {
        let place = config::parse::<Addresses>(&text)?.peers;
        let id = peer.id;
        let name = quoted(&peer.name);
        let address = quoted(&peer.address);
        let entry = format!("\n  {{ id = {id}, name = {name}, address = {address} }},");
        match (&place, place.iter().flat_map(Spanned::get_ref).find(|peer| peer.id == id)) {
            (_, Some(known)) => text.replace_range(known.address.span(), &address),
            (Some(list), None) if text[list.span().start..].starts_with("[[") => {
                text = format!("{text}\n[[peers]]\nid = {id}\nname = {name}\naddress = {address}\n")
            }
            (Some(list), None) => text.insert_str(list.span().start + 1, &entry),
            (None, None) => text = set(&text, "peers", place.as_ref(), &format!("[{entry}\n]")),
        }
    }
    let place = config::parse::<Addresses>(&text)?.peers.context("`peers` is missing")?;
    let is_displaced = |peer: &Peer| {
        let address = mooseng_types::address::master(peer.address.get_ref()).unwrap_or_default();
        wanted.iter().any(|other| other.id != peer.id && other.address == address)
    };
    if place.get_ref().iter().any(is_displaced) {
        let peer = |peer: &Peer| pb::JoinPeer {
            id: peer.id,
            name: peer.name.clone(),
            address: peer.address.get_ref().clone(),
        };
        let kept: Vec<_> = place.get_ref().iter().filter(|peer| !is_displaced(peer)).map(peer).collect();
        text = with_members(&text, Role::Master, &kept, &[])
            .context("another of the `peers` has the new address: remove that entry")?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_changes_and_comments_stay() {
        for (old, to, new) in [
            ("# a\nlisten = '10.0.0.1:7' # b\n", "10.0.0.2:7", "# a\nlisten = \"10.0.0.2:7\" # b\n"),
            ("# a\n[backup]\n", "10.0.0.2:7", "# a\nlisten = \"10.0.0.2:7\"\n[backup]\n"),
            ("# a\nlisten = '*'\n", "[fd00::2]:7", "# a\nadvertise = \"[fd00::2]:7\"\nlisten = \"[::]:7\"\n"),
            (
                "listen = '0.0.0.0:7'\nadvertise = 'a'",
                "10.0.0.2:7",
                "listen = \"0.0.0.0:7\"\nadvertise = \"10.0.0.2:7\"",
            ),
        ] {
            let from = Location::of(old, Role::Master).unwrap();
            let to = from.moved_to(Address::parse(to, 0).unwrap(), FurtherAddresses::default()).unwrap();
            assert_eq!(with_location(old, &to).unwrap(), new);
        }
        let masters = with_masters("masters = [\n'a', # rack 1\n] # all\n", &["b:1".into()]).unwrap();
        assert_eq!(masters, "masters = [  # rack 1\n\"b:1\"] # all\n");
    }

    #[test]
    fn further_addresses_are_set_and_removed() {
        let old = "storage_address = 'a' # kept\n'other_addresses' = [\n'b:1',\n]\nid = 1\n[backup]\n";
        let mut further = Location::of(old, Role::Master).unwrap().further;
        assert_eq!(with_further(old, &further).unwrap(), old);
        let bare = with_further(old, &FurtherAddresses::default()).unwrap();
        assert_eq!(bare, "# kept\nid = 1\n[backup]\n");
        further.others.push(Address::parse("fd00::1", 0).unwrap());
        for text in [old, &bare] {
            let new = with_further(text, &further).unwrap();
            assert_eq!(Location::of(&new, Role::Master).unwrap().further, further);
        }
    }

    #[test]
    fn members_replace_a_list_but_no_tables() {
        let members = [pb::JoinPeer { id: 2, name: "b".into(), address: "b:1".into() }];
        let new =
            with_members("peers = [{ id = 1, address = 'a' }] # all", Role::Master, &members, &[]).unwrap();
        assert_eq!(new, "peers = [\n  { id = 2, name = \"b\", address = \"b:1\" },\n] # all");
        with_members("[[peers]]\nid = 1\naddress = 'a'", Role::Master, &members, &[]).unwrap_err();
    }

    #[test]
    fn peers_change_in_every_spelling() {
        let wanted = [1, 2].map(|id| pb::JoinPeer { id, name: String::new(), address: format!("new:{id}") });
        for old in [
            "# kept\n",
            "peers = [{ id = 1, address = 'a' }, # kept\n]",
            "peers = [{ id = 1, address = 'a' }, # kept\n{ id = 3, address = 'new:1' }]",
            "[[peers]]\nid = 1\naddress = 'a' # kept",
        ] {
            let new = with_peers(old, &wanted).unwrap();
            let peers = mooseng_master::config::ConfigFile::parse(&new).unwrap().peers;
            assert!(
                peers.len() == 2 && peers.iter().all(|peer| peer.address == format!("new:{}", peer.id)),
                "{new}"
            );
            assert!(new.contains("# kept"), "{new}");
            assert_eq!(with_peers(&new, &wanted).unwrap(), new);
        }
    }
}
