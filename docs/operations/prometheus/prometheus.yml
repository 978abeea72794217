global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: skep
    static_configs:
      - targets: ["192.168.1.1:9323", "192.168.1.2:9323", "192.168.1.3:9323"]
