# The files of the release under test, with the paths that they have in a node, and the names of its image.
# shellcheck disable=SC2034 # Other files use the variables.

release_file() { echo "/lab/dist/$(basename "$(compgen -G "$LAB_DIST/$1")")"; }

KONTIKI_PACKAGE=$(release_file 'kontiki_*_amd64.deb')
KONTIKI_TARBALL=$(release_file 'kontiki-*-linux-amd64.tar.gz')
KONTIKI_IMAGE_ARCHIVE=$(release_file 'kontiki-*-oci.tar')

KONTIKI_TAG=$(tar -xOf "$LAB_DIST/${KONTIKI_IMAGE_ARCHIVE##*/}" index.json |
  jq --exit-status --raw-output '.manifests[0].annotations["org.opencontainers.image.ref.name"]')

# The registry also has the image under the tag of the next patch release, so that there is something to upgrade to.
KONTIKI_NEXT_TAG=${KONTIKI_TAG%.*}.$((${KONTIKI_TAG##*.} + 1))

# containerd takes every image from the hub, whichever registry its name contains.
KONTIKI_REGISTRY=registry.example.com
KONTIKI_IMAGE=$KONTIKI_REGISTRY/etcd:$KONTIKI_TAG

install_package() { on "$1" dpkg --install "$KONTIKI_PACKAGE"; }
