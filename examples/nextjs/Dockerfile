FROM node:26-slim AS build
WORKDIR /app
ENV NEXT_TELEMETRY_DISABLED=1
COPY package.json package-lock.json ./
RUN npm ci
COPY next.config.mjs ./
COPY app app
RUN npm run build

FROM node:26-slim
WORKDIR /app
COPY --from=build --chown=node /app/.next/standalone ./
COPY --from=build --chown=node /app/.next/static .next/static
USER node
EXPOSE 3000
# This server listens on the address of the variable HOSTNAME, which is the container's name.
CMD ["node", "server.js"]
