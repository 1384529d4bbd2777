// Connects to one node after another, for Program.cs.

using System;
using System.Threading.Tasks;
using Amqp;
using Amqp.Framing;
using Amqp.Types;

static class Cluster
{
    static readonly string[] Nodes = Environment.GetEnvironmentVariable("AMQP_URLS").Split(',');
    static readonly string[] Temporary =
    {
        ErrorCode.ConnectionForced, ErrorCode.DetachForced, ErrorCode.IllegalState,
        ErrorCode.InternalError, ErrorCode.MessageReleased, ErrorCode.ResourceLimitExceeded,
    };

    // Calls work at one node after the other, until it returns.
    public static async Task WithFailover(Func<Session, Task> work)
    {
        var factory = new ConnectionFactory();
        factory.AMQP.IdleTimeout = 5000; // milliseconds until a silent node counts as dead
        for (int i = 0; ; i++)
        {
            var node = new Address(Nodes[i % Nodes.Length]);
            Connection connection = null;
            try
            {
                connection = await Connect(factory, node);
                var session = new Session(connection);
                await await Task.WhenAny(work(session), WatchQuorum(session));
                return;
            }
            catch (Exception e) when (!IsPermanent(e))
            {
                Console.Error.WriteLine($"leaving {node.Host}:{node.Port}: {e.Message}");
            }
            finally
            {
                connection?.Close(TimeSpan.Zero); // a frozen node would not answer
            }
            await Task.Delay(500);
        }
    }

    static async Task<Connection> Connect(ConnectionFactory factory, Address node)
    {
        Task<Connection> connecting = factory.CreateAsync(node);
        if (await Task.WhenAny(connecting, Task.Delay(5000)) != connecting)
        {
            _ = connecting.ContinueWith(late => late.Result.Close(TimeSpan.Zero));
            throw new TimeoutException("no answer");
        }
        return await connecting;
    }

    // Fails when the node ends the link "$quorum". A node that is cut off from the others does so, but still sends heartbeats.
    static Task WatchQuorum(Session session)
    {
        var ended = new TaskCompletionSource<bool>(TaskCreationOptions.RunContinuationsAsynchronously);
        var quorum = new ReceiverLink(session, "quorum", "$quorum");
        quorum.AddClosedCallback((link, error) => ended.TrySetException(
            new AmqpException(error ?? new Error(ErrorCode.DetachForced))));
        return ended.Task;
    }

    // Reports whether a node has refused for a reason that a retry does not change.
    static bool IsPermanent(Exception e)
    {
        Error error = (e as AmqpException)?.Error;
        if (error == null || error.Info?[new Symbol("retry-after-ms")] != null)
        {
            return false;
        }
        return Array.IndexOf(Temporary, error.Condition.ToString()) < 0;
    }
}
