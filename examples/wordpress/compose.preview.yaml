# WordPress redirects visitors to its own address, so a preview must not have the address of production.
services:
  wordpress: &preview
    environment:
      SITE_URL: https://${SKEP_PREVIEW_HOST}
  cron: *preview
