FROM debian:bookworm-slim AS base
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
ENV DOTNET_ROOT=/opt/env/lib/dotnet PATH=/opt/env/lib/dotnet:$PATH DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1

FROM base AS build
RUN micromamba create -y -p /opt/env -c conda-forge dotnet-sdk=10 dotnet-aspnetcore=10 \
    && micromamba clean -y --force-pkgs-dirs
WORKDIR /src
COPY hello.csproj Program.cs ./
RUN dotnet publish --output /app

# The final image has no SDK.
FROM base
RUN micromamba create -y -p /opt/env -c conda-forge dotnet-aspnetcore=10 dotnet-runtime=10 \
    && micromamba clean -y --force-pkgs-dirs
WORKDIR /app
COPY --from=build /app .
ENV ASPNETCORE_HTTP_PORTS=8000
USER www-data
EXPOSE 8000
CMD ["dotnet", "hello.dll"]
