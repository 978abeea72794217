services: {a: {image: "${A:-${B:-c}}${TAG:+x}$TAG"}}
