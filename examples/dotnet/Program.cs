var app = WebApplication.Create(args);
app.MapGet("/", () => $"Hello from .NET {Environment.Version} on {Environment.MachineName}\n");
app.Run();
