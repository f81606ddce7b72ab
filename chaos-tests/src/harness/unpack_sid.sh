#!/usr/bin/env bash
# Usage: unpack_sid.sh PACKAGE PROGRAM
#
# Unpacks a package of Debian unstable with all its dependencies into ./root, and writes bin/PROGRAM,
# which runs the program with those libraries. The machine's own packages are not touched.
set -euo pipefail

mirror=$(apt-get indextargets 'Label: Debian' | sed -n 's/^Repo-URI: //p' | sed -n 1p)
mkdir -p apt/{lists,archives}/partial bin
: >apt/status
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] ${mirror:?is not Debian} sid main" >apt/sources.list
apt=(apt-get -o "Dir::Etc::SourceList=$PWD/apt/sources.list" -o Dir::Etc::SourceParts=-
    -o "Dir::State::Lists=$PWD/apt/lists" -o "Dir::State::status=$PWD/apt/status" -o "Dir::Cache=$PWD/apt")
"${apt[@]}" update
"${apt[@]}" install --download-only --yes --no-install-recommends "$1"
for package in apt/archives/*.deb; do
    dpkg-deb --extract "$package" root
done
rm -r apt

loader=("$PWD"/root/usr/lib/*/ld-linux*)
printf '#!/bin/sh\nexec %q --library-path %q %q "$@"\n' \
    "${loader[0]}" "${loader[0]%/*}" "$PWD/root/usr/bin/$2" >"bin/$2"
chmod +x "bin/$2"
