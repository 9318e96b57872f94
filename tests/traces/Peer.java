import com.sun.net.httpserver.HttpsConfigurator;
import com.sun.net.httpserver.HttpsServer;
import java.net.InetSocketAddress;
import java.net.SocketTimeoutException;
import java.net.URI;
import java.util.concurrent.Executors;
import java.util.concurrent.locks.LockSupport;
import javax.net.ssl.HttpsURLConnection;
import javax.net.ssl.SSLContext;

/** An HTTPS server (serve), or its client (new, kept, hung). */
class Peer {
    public static void main(String[] args) throws Exception {
        var mode = args[0];
        var store = mode.equals("serve") ? "javax.net.ssl.keyStore" : "javax.net.ssl.trustStore";
        System.setProperty(store, "keys.p12");
        System.setProperty(store + "Password", "trace");
        if (mode.equals("serve")) {
            serve();
            return;
        }
        var kept = mode.equals("kept");
        System.setProperty("http.keepAlive", String.valueOf(kept));
        for (int i = 0; i < (kept ? 20 : 8); i++) {
            call(mode.equals("hung") ? 600_000 : 100);
            Thread.sleep(30);
        }
    }

    static void serve() throws Exception {
        var tls = new HttpsConfigurator(SSLContext.getDefault());
        var server = HttpsServer.create(new InetSocketAddress(8000), 0);
        server.setHttpsConfigurator(tls);
        server.setExecutor(Executors.newCachedThreadPool());
        server.createContext("/", exchange -> {
            var end = System.currentTimeMillis() + Long.parseLong(exchange.getRequestURI().getQuery());
            while (System.currentTimeMillis() < end) {
                LockSupport.parkUntil(end);
            }
            exchange.sendResponseHeaders(200, 2);
            exchange.getResponseBody().write("ok".getBytes());
            exchange.close();
        });
        server.start();
    }

    static void call(int delayMillis) throws Exception {
        var url = URI.create("https://" + System.getenv("HOST") + ":8000/?" + delayMillis).toURL();
        var connection = (HttpsURLConnection) url.openConnection();
        connection.setReadTimeout(2000);
        connection.connect();
        var start = System.nanoTime();
        var result = "ok";
        long end;
        try (var body = connection.getInputStream()) {
            // Weft times a response to its first byte, and Nagle's algorithm holds this server's body back.
            end = System.nanoTime();
            body.readAllBytes();
        } catch (SocketTimeoutException timeout) {
            end = System.nanoTime();
            result = "failed";
        }
        System.out.println("call " + (end - start) / 1000 + " " + result);
    }
}
