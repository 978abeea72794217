import { hostname } from "node:os";

// Render the page for each request, so that it names the replica.
export const dynamic = "force-dynamic";

export default function Page() {
  return (
    <main>
      <h1>Release 1</h1>
      <p>This page comes from {hostname()}.</p>
    </main>
  );
}
