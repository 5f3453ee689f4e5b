# Takes the arguments RELEASE ARCHITECTURE DIRECTORY of the calling script, and enters the emptied directory. apt then
# uses the packages of that release and architecture, and leaves this machine's own state alone.
set -euo pipefail
umask 022
release=$1 architecture=$2 directory=$3
shift 3

rm -rf "$directory"
mkdir -p "$directory"
cd "$directory"
state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
mkdir -p "$state"/{lists/partial,archives/partial,empty}
touch "$state/status"
# Debian moves a release to its archive some time after the last update. DEBIAN_MIRROR can then name that.
mirror=${DEBIAN_MIRROR:-http://deb.debian.org}
signed="[signed-by=/usr/share/keyrings/debian-archive-keyring.gpg check-valid-until=no]"
cat >"$state/sources.list" <<END
deb $signed $mirror/debian $release main
deb $signed $mirror/debian-security $release-security main
END
export APT_CONFIG=$state/apt.conf
cat >"$APT_CONFIG" <<END
Dir::State "$state";
Dir::State::status "$state/status";
Dir::Cache "$state";
Dir::Etc::SourceList "$state/sources.list";
Dir::Etc::SourceParts "$state/empty";
Dir::Etc::PreferencesParts "$state/empty";
APT::Architecture "$architecture";
APT::Architectures { "$architecture"; };
APT::Sandbox::User "$(id -un)";
Acquire::Languages "none";
END
apt-get -qq --error-on=any update
