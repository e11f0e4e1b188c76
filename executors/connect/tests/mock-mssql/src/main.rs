//! `mock-mssql SETTINGS`: runs Microsoft's mock of SQL Server. The argument is [`Settings`] as JSON.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::{env, fs};

use mssql_mock_tds::{
    ColumnDefinition, ColumnValue, MockTdsServer, QueryResponse, Row, TerminalError, create_test_identity,
};
use serde::Deserialize;
use tokio::io::{self, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Packet types of TDS.
const TABULAR_RESULT: u8 = 0x04;
const PRELOGIN: u8 = 0x12;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    port: u16,
    /// The files with the server's certificate and key.
    tls: Option<[PathBuf; 2]>,
    /// Sends clients to this port after their login, like the gateway of Azure SQL.
    redirect: Option<u16>,
    /// By an uppercase part of the statement. Other statements succeed without rows.
    #[serde(default)]
    responses: BTreeMap<String, Response>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Response {
    Rows(Vec<Vec<Value>>),
    Error { number: u32, message: String },
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Value {
    Integer(i64),
    Bytes(Vec<u8>),
    Text(Option<String>),
}

fn to_response(response: Response) -> QueryResponse {
    let rows = match response {
        Response::Rows(rows) => rows,
        Response::Error { number, message } => {
            // Severity 16 is SQL Server's class for errors that the user can correct.
            return QueryResponse::error_only(TerminalError::new(number, 16, message));
        }
    };
    let rows: Vec<Vec<_>> = rows.into_iter().map(|row| row.into_iter().map(to_value).collect()).collect();
    let first = rows.first().into_iter().flatten();
    let columns = first.map(|value| ColumnDefinition::new("", value.data_type())).collect();
    QueryResponse::new(columns, rows.into_iter().map(Row::new).collect())
}

fn to_value(value: Value) -> ColumnValue {
    match value {
        Value::Integer(number) => ColumnValue::BigInt(number),
        Value::Bytes(bytes) => ColumnValue::VarBinaryMax(to_chunks(bytes)),
        Value::Text(Some(text)) => ColumnValue::NVarCharMax(to_chunks(text.encode_utf16().collect())),
        Value::Text(None) => ColumnValue::NVarCharMaxNull,
    }
}

/// An empty value has no chunks.
fn to_chunks<T>(value: Vec<T>) -> Vec<Vec<T>> {
    if value.is_empty() { Vec::new() } else { vec![value] }
}

/// Connects a client to the mock. The mock labels its packets of the TLS handshake as results, and the driver accepts
/// only the type `PRELOGIN` there, so this changes their type.
async fn relay(mut client: TcpStream, mock: SocketAddr) -> io::Result<()> {
    let mut mock = TcpStream::connect(mock).await?;
    let (mut requests, mut to_client) = client.split();
    let (responses, mut to_mock) = mock.split();
    let respond = async {
        let mut responses = BufReader::new(responses);
        // The first response precedes the handshake, and TLS records follow it.
        let mut packet_type = TABULAR_RESULT;
        while responses.fill_buf().await?.first() == Some(&TABULAR_RESULT) {
            // A packet begins with its type, its status and its length, which includes these four bytes.
            let [_, status, high, low] = responses.read_u32().await?.to_be_bytes();
            to_client.write_all(&[packet_type, status, high, low]).await?;
            let rest = u16::from_be_bytes([high, low]).saturating_sub(4);
            io::copy(&mut (&mut responses).take(rest.into()), &mut to_client).await?;
            packet_type = PRELOGIN;
        }
        io::copy(&mut responses, &mut to_client).await
    };
    tokio::select! {
        result = respond => result.map(drop),
        result = io::copy(&mut requests, &mut to_mock) => result.map(drop),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let settings: Settings = serde_json::from_str(&env::args().nth(1).ok_or("the settings are missing")?)?;
    let address = format!("127.0.0.1:{}", settings.port);
    let server = match (settings.redirect, settings.tls) {
        (Some(port), _) => MockTdsServer::new_with_redirection(&address, "127.0.0.1", port).await?,
        (None, Some([certificate, key])) => {
            let identity = create_test_identity(&fs::read(certificate)?, &fs::read(key)?)?;
            let server = MockTdsServer::new_with_tls("127.0.0.1:0", Some(identity)).await?;
            let listener = TcpListener::bind(&address).await?;
            let mock = server.local_addr();
            tokio::spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(relay(client, mock));
                }
            });
            server
        }
        (None, None) => MockTdsServer::new(&address).await?,
    };
    for (part, response) in settings.responses {
        server.query_registry().lock().await.register(part, to_response(response));
    }
    Ok(server.run().await?)
}
